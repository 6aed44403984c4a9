"""The matrix of all programs against the general settings; `python -m tests.conformance.settings` prints it."""
