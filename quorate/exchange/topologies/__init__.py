"""Topologies: the communication graphs of decentralised training, with their mixing weights.

A topology is a function in a file of its name, `(rank, size, step, *, ...) -> [(peer, weight)]`: row `rank` of the
mixing matrix W, of shape (size, size), in the order of ranks, the worker itself included. W[i, j] is the weight of j's
parameters in the mean that i computes, and the weights of a worker sum to 1.

In an undirected graph, a worker sends to the neighbours that it receives from. In a directed one these differ: the
out-neighbours of a worker are in *column* `rank` of W, see `out_neighbors`. If the columns sum to 1, too, W is doubly
stochastic, and mixing preserves the workers' mean: `gossip` needs this. Symmetric matrices are doubly stochastic, and
so are the directed graphs of this folder, in which the positions of all workers are equivalent. `push_sum` also accepts
directed graphs that are not.

A graph that changes with the step declares its period by `@periodic`; one that never changes declares 1. A topology
without a declaration is called again in every step.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache, partial
from math import fsum
from typing import Any

Neighbors = Sequence[tuple[int, float]]
"""(peer, weight) in the order of ranks; read-only, because it may be cached."""

Topology = Callable[[int, int, int], Neighbors]


def periodic[T: Callable[..., Neighbors]](period: int | Callable[[int], int]) -> Callable[[T], T]:
    """Declare the period of a topology in steps: a number, 1 if it never changes, or a function of the size.

    Raises:
        ValueError: if it is less than 1.
    """
    if not callable(period) and period < 1:
        raise ValueError(f"the period of a topology is at least 1 step, got {period}")

    def declare(topology: T) -> T:
        """Store the period in the topology's `period` attribute."""
        topology.period = period  # type: ignore[attr-defined]
        return topology

    return declare


def declared_period(topology: Any, size: int) -> int | None:
    """Return the period of a topology in steps; None if it declares none."""
    while isinstance(topology, partial):
        topology = topology.func
    period = getattr(topology, "period", None)
    return period(size) if callable(period) else period


def metropolis(rank: int, peers: Iterable[int], degree: Callable[[int], int]) -> Neighbors:
    """Return the Metropolis-Hastings weights of a worker in an undirected graph, for which W is symmetric.

    Args:
        peers: the worker's neighbours; itself, if included, is ignored.
        degree: returns the number of neighbours of a worker, without itself.

    Returns:
        1 / (1 + the larger of the two degrees) for each neighbour, and the rest, which is positive, for the worker
        itself; in the order of ranks.

    Source:
        Xiao, Boyd and Kim, "Distributed average consensus with least-mean-square deviation", Journal of Parallel and
        Distributed Computing 67(1), 2007.
    """
    others = sorted(set(peers) - {rank})
    weights = {peer: 1 / (1 + max(len(others), degree(peer))) for peer in others}
    weights[rank] = 1 - fsum(weights.values())
    return tuple((peer, weights[peer]) for peer in sorted(weights))


def regular(rank: int, peers: Iterable[int]) -> Neighbors:
    """Return equal mixing weights for a worker and its neighbours, as (peer, weight) pairs in rank order."""
    ranks = sorted({rank, *peers})
    return tuple((peer, 1 / len(ranks)) for peer in ranks)


def out_neighbors(topology: Topology, rank: int, size: int, step: int) -> Neighbors:
    """Return the workers that a worker sends to in a step, with the weight of its parameters there: column `rank` of W.

    All columns of a step are computed together and cached: the first call costs as much as `size` calls of the
    topology, the others of the step almost nothing.
    """
    period = declared_period(topology, size)
    return _columns(topology, size, step % period if period else step)[rank]


@lru_cache(maxsize=32)
def _columns(topology: Topology, size: int, step: int) -> list[list[tuple[int, float]]]:
    """Return all columns of a step's mixing matrix: for each worker, the (receiver, weight) pairs that it sends to."""
    columns: list[list[tuple[int, float]]] = [[] for _ in range(size)]
    for rank in range(size):
        for peer, weight in topology(rank, size, step):
            columns[peer].append((rank, weight))
    return columns
