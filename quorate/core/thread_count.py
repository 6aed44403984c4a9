"""Sets the number of threads with which PyTorch computes in a new Python thread."""

from __future__ import annotations

import torch


def initialize_thread_count(count: int) -> None:
    """Set the calling thread's number of PyTorch threads, so that a later call in another thread can't replace it."""
    # On its first use of the count, a thread adopts the one that any thread has set last, even if it has set its own.
    torch.get_num_threads()
    torch.set_num_threads(count)
