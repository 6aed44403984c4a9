"""The version of Quorate."""

VERSION = "0.4.0.dev0"
