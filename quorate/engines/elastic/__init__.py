"""The elastic engine: real workers that join and leave during a run."""
