"""The version of Quorate."""

VERSION = "0.8.0.dev0"
