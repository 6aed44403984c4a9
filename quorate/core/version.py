"""The version of Quorate."""

VERSION = "0.6.0.dev0"
