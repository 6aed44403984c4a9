"""Torch's global generator on the processes of a script that was written for one."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from quorate.engines.own_loop.replicas import Replicas, compute_checksum
from quorate.engines.processes.node import ProcessNode


@contextmanager
def separate_streams(node: ProcessNode) -> Iterator[None]:
    """Let processes whose generators are equal draw different numbers within this context; all must enter it.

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
    """Let all processes draw the numbers of rank 0 on the CPU within this context; only its generator advances."""
    state = torch.get_rng_state()
    Replicas(node, node.device).broadcast([state])
    with torch.random.fork_rng(devices=[], enabled=node.rank > 0):
        torch.set_rng_state(state)
        yield
