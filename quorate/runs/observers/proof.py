"""The observer that records a proof of training in addition to the run's own records."""

from quorate.runs.proofs.recorder import with_proof_recording as observing

__all__ = ["observing"]
