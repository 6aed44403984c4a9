"""Reads a running script's source, frames and heap, and changes nothing."""
