"""The version of Quorate."""

VERSION = "0.5.0.dev0"
