"""A random regular graph: every worker has the same number of neighbours, drawn once for the whole run.

Such graphs mix almost as fast as possible for their degree: the second eigenvalue is close to 2 sqrt(d - 1) / (d + 1).

Source: Steger and Wormald, "Generating random regular graphs quickly", Combinatorics, Probability and Computing 8(4),
1999: the pairing model, in which a pair that would be a loop or a double edge is redrawn; Friedman, "A
proof of Alon's second eigenvalue conjecture", STOC 2003, for the spectrum.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import combinations

import torch

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.exchange.topologies import Neighbors, periodic, regular

Edges = set[tuple[int, int]]


@periodic(1)
def random_regular(rank: int, size: int, step: int, *, degree: int = 4, seed: int = 0) -> Neighbors:
    """Return the worker's neighbours in a random regular graph, and the worker itself, with equal weights.

    Args:
        degree: neighbours per worker, at least 2; if there are no more other workers than that, the graph is complete.
        seed: the seed of the graph, which is independent of the run's seed.

    Raises:
        RecipeError: if there is no such connected graph: if the degree is less than 2, or degree and size are odd.
    """
    return _build_graph(size, degree, seed)[rank]


@lru_cache(maxsize=16)
def _build_graph(size: int, degree: int, seed: int) -> list[Neighbors]:
    """Draw a connected random regular graph, and return each worker's neighbours with their weights; cached."""
    if degree < 2:
        raise RecipeError(f"`degree` must be at least 2 to connect all workers, got {degree}", "degree = 4")
    if degree >= size - 1:
        return [regular(rank, range(size)) for rank in range(size)]
    if size * degree % 2:
        raise RecipeError(
            f"there is no graph of {size} workers with {degree} neighbours each: one of the numbers must be even",
            f"degree = {degree + 1}",
        )
    rand, tries = Rand(seed).fold("random_regular", size, degree), 0
    while True:
        peers = _draw(size, degree, rand.fold(tries))
        if peers is not None and _is_connected(peers):
            return [regular(rank, each) for rank, each in enumerate(peers)]
        tries += 1


def _draw(size: int, degree: int, rand: Rand) -> list[set[int]] | None:
    """Draw a random regular graph, possibly disconnected, as each worker's set of neighbours; None on failure."""
    if degree == 2:  # a connected one is a cycle through all workers
        order = _shuffle_copy(list(range(size)), rand)
        edges: Edges | None = {(rank, order[position - 1]) for position, rank in enumerate(order)}
    elif 2 * degree >= size:  # the complement has fewer edges, and is regular, too
        complement = _pair(size, size - 1 - degree, rand)
        edges = None if complement is None else set(combinations(range(size), 2)) - complement
    else:
        edges = _pair(size, degree, rand)
    if edges is None:
        return None
    peers: list[set[int]] = [set() for _ in range(size)]
    for one, other in edges:
        peers[one].add(other)
        peers[other].add(one)
    return peers


def _pair(size: int, degree: int, rand: Rand) -> Edges | None:
    """Pair `degree` half-edges of each worker at random; pairs that are loops or double edges are redrawn."""
    edges: Edges = set()
    ends, rounds = [rank for rank in range(size) for _ in range(degree)], 0
    while ends:
        left, ends = _shuffle_copy(ends, rand.fold(rounds)), []
        for pair in zip(left[::2], left[1::2], strict=True):
            edge = min(pair), max(pair)
            if edge[0] == edge[1] or edge in edges:
                ends += pair
            else:
                edges.add(edge)
        if len(ends) == len(left) and edges.issuperset(combinations(sorted(set(ends)), 2)):
            return None
        rounds += 1
    return edges


def _shuffle_copy(items: list[int], rand: Rand) -> list[int]:
    return [items[index] for index in torch.randperm(len(items), generator=rand.generator(), device="cpu").tolist()]


def _is_connected(peers: list[set[int]]) -> bool:
    reached, frontier = {0}, [0]
    while frontier:
        found = peers[frontier.pop()] - reached
        reached |= found
        frontier += found
    return len(reached) == len(peers)
