"""Local training of many simulated clients at once, with hand-written forward and backward passes."""
