"""Advice on how to train: strategies are listed, their costs forecast, and the most promising ones simulated."""
