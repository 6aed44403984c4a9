"""The messages and batches of split learning."""
