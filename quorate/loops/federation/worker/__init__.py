"""The transport through a federation's server, as a script's worker uses it."""
