"""A site that stays connected to a federation, and takes part in each training run that its own rules allow."""
