"""Proofs of training, and audits of clients."""
