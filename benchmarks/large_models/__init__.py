"""Models that are divided among machines, for training and for serving."""
