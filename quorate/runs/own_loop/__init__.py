"""`quorate.distributed`: a script's own training loop with the settings of a recipe."""
