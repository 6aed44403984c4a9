"""Runs a recipe, and writes the run folder and its report."""
