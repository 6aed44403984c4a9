"""Reads and validates recipes, and builds the objects that they describe."""
