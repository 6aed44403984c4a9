"""Experiments: recipes, or values of their settings, are run with several seeds, and compared by statistics."""
