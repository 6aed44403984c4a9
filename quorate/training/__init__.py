"""How one worker trains: gradients, optimizers, learning-rate schedules, synchronisation periods."""
