"""The version of Quorate."""

VERSION = "0.7.0.dev0"
