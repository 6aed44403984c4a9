"""Predictions of a trained model for other programs and machines: batches, an HTTP endpoint, and tiers over gRPC."""
