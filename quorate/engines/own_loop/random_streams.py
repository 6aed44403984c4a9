"""Manages torch's global random generator across the processes of a script written for a single process."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from quorate.engines.own_loop.replicas import Replicas, compute_checksum
from quorate.engines.processes.node import ProcessNode


@contextmanager
def separate_streams(node: ProcessNode) -> Iterator[None]:
    """Reseed processes with identical generator states so that they differ within this context; all must enter it.

    They would otherwise shuffle alike, and compute the same batches. Rank 0 keeps its stream. Afterwards all have the
    state of rank 0, so they are equal again. Generators that differ already are left alone.
    """
    everyone, state = Replicas(node, node.device), torch.get_rng_state()
    if everyone.find_different([state]):
        yield
        return
    if node.rank:
        torch.manual_seed(compute_checksum([state, torch.tensor(node.rank)]))
    yield
    on_gpu = node.device.type == "cuda"
    states = [torch.get_rng_state(), *([torch.cuda.get_rng_state(node.device)] if on_gpu else [])]
    everyone.broadcast(states)
    torch.set_rng_state(states[0])
    if on_gpu:
        torch.cuda.set_rng_state(states[1], node.device)


@contextmanager
def use_generator_of_rank_zero(node: ProcessNode) -> Iterator[None]:
    """Make all processes draw rank 0's CPU random numbers within this context; only rank 0's generator advances."""
    state = torch.get_rng_state()
    Replicas(node, node.device).broadcast([state])
    with torch.random.fork_rng(devices=[], enabled=node.rank > 0):
        torch.set_rng_state(state)
        yield
