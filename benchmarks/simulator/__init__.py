"""The simulator: how well it predicts real runs, and what it costs."""
