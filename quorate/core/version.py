"""The version of Quorate."""

VERSION = "0.9.0.dev0"
