"""Evaluation of a federation's model on the clients' data."""
