"""Compressed gradients for `DistributedDataParallel`, and for loops that exchange them by explicit calls."""
