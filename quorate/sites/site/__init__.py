"""A site that stays connected to a federation, and takes part in each training that its own rules allow."""
