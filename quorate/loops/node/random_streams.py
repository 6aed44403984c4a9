"""Manages the global random generators across the processes of a script written for a single process."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch

from quorate.engines.processes.node import ProcessNode
from quorate.loops.node.replicas import Replicas
from quorate.loops.script.checksums import compute_checksum, compute_checksums
from quorate.loops.script.generators import GENERATORS, TORCH, Generator, get_gpu_generator


@contextmanager
def separate_streams(node: ProcessNode) -> Iterator[None]:
    """Reseed processes with identical generator states so that they differ within this context; all must enter it.

    They would otherwise shuffle alike, and compute the same batches. Rank 0 keeps its streams. Afterwards all have the
    states of rank 0, so they are equal again. A generator that differs from those of all lower ranks is left
    alone; a seed from the local rank is repeated on each machine.
    """
    everyone = Replicas(node, node.device)
    generators = (*GENERATORS, get_gpu_generator(node.device))
    states = [each.read() for each in generators]
    equal = []
    gathered = zip(*everyone.gather_numbers(compute_checksums(states)), strict=True)
    for generator, state, checksums in zip(generators, states, gathered, strict=True):
        if len(set(checksums)) == 1:
            equal.append((generator, state))
        if checksums[node.rank] in checksums[: node.rank]:
            seed = compute_checksum([state, torch.tensor(node.rank, device="cpu")])
            generator.seed(seed if generator is TORCH else seed % (1 << 32))
        else:  # `torch.manual_seed` has seeded the GPU, too
            generator.write(state)
    yield
    for generator, state in equal:
        if node.rank:  # so a generator that rank 0 has not used is equal again, and need not be sent
            generator.write(state)
    _load_states_of_rank_zero([each for each, _ in equal], everyone)


def seed_streams(seed: int, device: torch.device) -> None:
    """Seed the global generators, and that of a GPU, with a number below 2^32."""
    for generator in (*GENERATORS, get_gpu_generator(device)):
        generator.seed(seed)


def _load_states_of_rank_zero(generators: Sequence[Generator], everyone: Replicas) -> None:
    states = [each.read() for each in generators]
    for state in everyone.find_different(states):  # by a tree, since a ring takes a round trip for each process
        everyone.node._broadcast(state).wait()
    for generator, state in zip(generators, states, strict=True):
        generator.write(state)


@contextmanager
def use_generator_of_rank_zero(node: ProcessNode) -> Iterator[None]:
    """Make all processes draw rank 0's CPU random numbers within this context; only rank 0's generators advance."""
    own = [each.read() for each in GENERATORS]
    _load_states_of_rank_zero(GENERATORS, Replicas(node, node.device))
    try:
        yield
    finally:
        if node.rank:
            for generator, state in zip(GENERATORS, own, strict=True):
                generator.write(state)
