"""Support code for `quorate.training.optimizers`, whose own files are its components."""
