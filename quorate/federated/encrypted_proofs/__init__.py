"""Encrypted proofs in the rounds of a federation.

`receipts` defines what clients sign, `uploads` what they send, `key_holder` what the key holder answers, and `rounds`
how the server checks and sums uploads. `checks` refuses recipes that are not supported.
"""

FORGED = "its encrypted proof has failed: the update does not come from training on its committed rows"
"""The reason for which a forger is excluded."""
