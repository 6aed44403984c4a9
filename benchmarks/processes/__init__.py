"""Training on real processes: parameter servers, failures, resuming, and existing projects."""
