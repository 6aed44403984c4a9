"""The terms and denominators of a loss, which let parts of a batch add up to the loss of the whole batch."""
