"""Experiments: run several recipes or setting values with several seeds, and compare them statistically."""
