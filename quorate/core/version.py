"""The version of Quorate."""

VERSION = "0.10.0.dev0"
