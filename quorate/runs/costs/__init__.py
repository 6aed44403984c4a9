"""What a run costs its machines in energy, computation and memory."""
