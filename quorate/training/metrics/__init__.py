"""Evaluation of a model: its loss, its accuracy and the user's metrics."""
