"""Checks of a topology before a run, and a summary of it: period, messages and spectral gap.

A user's own topology is checked like the built-in ones. scipy is imported only when a graph is analysed.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache, partial
from math import isfinite
from numbers import Integral, Real
from typing import Any

from quorate.core.errors import QuorateError, RecipeError
from quorate.core.registry import short
from quorate.exchange.aggregators import aggregator_name
from quorate.exchange.topologies import Neighbors, Topology, declared_period, periodic

EDGES = 1_000_000
"""The largest number of edges per period up to which a graph is analysed; that many take a few seconds."""

GAP_UP_TO = 2_000
"""The largest number of workers for which the spectral gap is computed."""

_SHOWN = 3  # components of a graph that a message names
_ROUNDING = 1e-6

Lines = tuple[tuple[str, str], ...]


def row(topology: Topology, rank: int, size: int, step: int) -> Neighbors:
    """Call a topology for a worker and step, validate the result, and return that row of the mixing matrix.

    Raises:
        RecipeError: if the topology fails, or does not return valid weights that include the worker itself.
    """
    name, where = aggregator_name(topology), f"rank {rank} of {size} in step {step}"
    try:
        neighbors = topology(rank, size, step)
    except QuorateError:
        raise
    except Exception as error:
        raise RecipeError(f"topology `{name}` failed for {where}: {short(error)}") from error
    try:
        peers, weights = zip(*neighbors, strict=True)
    except (TypeError, ValueError):
        peers, weights = (), ()
    if not peers or not (_are_all_instances(Integral, peers) and _are_all_instances(Real, weights)):
        text = repr(neighbors)
        text = text if len(text) < 80 else text[:77] + "..."
        raise RecipeError(
            f"topology `{name}` returns {text} for {where}, not (peer, weight) pairs",
            "[(rank, 0.5), ((rank + 1) % size, 0.5)]",
        )
    if min(peers) < 0 or max(peers) >= size:
        wrong = min(peers) if min(peers) < 0 else max(peers)
        raise RecipeError(
            f"topology `{name}` returns peer {wrong} for {where}, but ranks are 0 .. {size - 1}",
            "compute peers modulo `size`",
        )
    if len(set(peers)) < len(peers):
        twice = next(peer for peer in peers if peers.count(peer) > 1)
        raise RecipeError(f"topology `{name}` returns peer {twice} twice for {where}", "return each peer once")
    if not (min(weights) > 0 and isfinite(sum(weights))):
        peer, weight = next((peer, weight) for peer, weight in neighbors if not (isfinite(weight) and weight > 0))
        raise RecipeError(
            f"topology `{name}` returns the weight {weight!r} of peer {peer} for {where}, but weights are positive and"
            " finite",
            "leave out peers without a weight",
        )
    if rank not in peers:
        raise RecipeError(
            f"topology `{name}` gives {where} no weight in its own mean, so that mixing may not converge",
            f"add the pair ({rank}, weight) for rank {rank} itself",
        )
    return neighbors


def _are_all_instances(kind: type, values: tuple[Any, ...]) -> bool:
    return all(issubclass(each, kind) for each in set(map(type, values)))


def summarize(topology: Topology, size: int, *, push: bool = False) -> Lines:
    """Check a topology for a number of workers, and summarise it.

    Args:
        push: whether the program is push-sum, which normalises the weights and only needs a strongly connected graph.

    Returns:
        (label, text) lines for `quorate check`.

    Raises:
        RecipeError: if the topology is invalid, does not connect all workers, or, without push-sum, does not preserve
            their mean.

    It reads every row of a period once, up to `EDGES` edges; the result is cached per process.
    """
    settings: dict[str, Any] = {}
    while isinstance(topology, partial):
        settings = dict(topology.keywords) | settings
        topology = topology.func
    chosen = tuple(sorted(settings.items()))
    try:
        hash(chosen)
    except TypeError:
        return _summary(topology, settings, size, push)
    return _cached_summary(topology, chosen, size, push)


@lru_cache(maxsize=16)
def _cached_summary(function: Topology, settings: tuple[tuple[str, Any], ...], size: int, push: bool) -> Lines:
    """Validate a topology and return its summary lines, cached by settings and size."""
    return _summary(function, dict(settings), size, push)


def _summary(function: Topology, settings: dict[str, Any], size: int, push: bool) -> Lines:
    """Validate a topology over one period, and return lines on its period, neighbours and spectral gap."""
    from quorate.exchange import topology_spectrum

    topology: Topology = partial(function, **settings) if settings else function

    def validated_row(rank: int, size: int, step: int) -> Neighbors:
        """Return a worker's validated row of the mixing matrix at a step."""
        return row(topology, rank, size, step)

    declared = declared_period(function, size)
    period = topology_spectrum.find_period(periodic(declared)(validated_row) if declared else validated_row, size)
    shown = ", ".join(f"{key}={value!r}" for key, value in settings.items() if value is not None)
    text = aggregator_name(function) + (f"({shown})" if shown else "")
    if period > 1:
        known = declared or period < topology_spectrum.SEARCHED
        text += f", with a period of {period} steps" if known else f", of which the first {period} steps are analysed"
    edges, steps = 0, []
    for step in range(period):
        rows = []
        for rank in range(size):
            rows.append(validated_row(rank, size, step))
            edges += len(rows[-1])
            if edges > EDGES:
                return (("topology", text), ("graph", f"not analysed: it has more than {EDGES:,} edges"))
        steps.append(topology_spectrum.matrix(rows))
    name = aggregator_name(function)
    components = topology_spectrum.find_components(steps, directed=push)
    if len(components) > 1:
        kind = "strongly connected" if push else "connected"
        raise RecipeError(
            f"topology `{name}` is not {kind}, it has {len(components)} components: {_format_components(components)}",
            "add edges between them, or use a connected topology, e.g. `ring`",
        )
    if push:
        steps = [topology_spectrum.column_stochastic(one) for one in steps]
    else:
        for step, one in enumerate(steps):
            _require_doubly_stochastic(name, step, one)
    lines = [("topology", text)]
    if size > 1:
        lines += [("neighbours", _describe_neighbor_counts(steps)), ("spectral gap", _describe_gap(steps, size))]
    return tuple(lines)


def _require_doubly_stochastic(name: str, step: int, one: Any) -> None:
    """Refuse a mixing matrix whose rows or columns don't sum to 1."""
    rank, total = _farthest_from_one(one.sum(axis=1))
    if abs(total - 1) > _ROUNDING:
        raise RecipeError(
            f"topology `{name}`: the weights of rank {rank} sum to {total:.4g} in step {step}, not to 1",
            "divide each weight by their sum",
        )
    rank, total = _farthest_from_one(one.sum(axis=0))
    if abs(total - 1) > _ROUNDING:
        directed = ((one != 0) != (one != 0).T).nnz > 0
        raise RecipeError(
            f"topology `{name}` is {'directed' if directed else 'undirected'}, and the weights of rank {rank}'s"
            f" parameters at all workers sum to {total:.4g} in step {step}, not to 1: gossip would not preserve the"
            " workers' mean",
            "use program `push_sum`"
            + ("" if directed else ", or the weights of `quorate.exchange.topologies.metropolis`"),
        )


def _farthest_from_one(sums: Any) -> tuple[int, float]:
    """Return the rank whose sum is farthest from 1, and the sum."""
    rank = int(abs(sums - 1).argmax())
    return rank, float(sums[rank])


def _format_components(components: Sequence[Sequence[int]]) -> str:
    """Format a graph's components by their ranks: "ranks 0-3; rank 4; ranks 5, 7, 9, ...; and 2 more"."""
    texts = [("ranks " if len(each) > 1 else "rank ") + _format_ranges(each) for each in components[:_SHOWN]]
    if len(components) > _SHOWN:
        texts.append(f"and {len(components) - _SHOWN} more")
    return "; ".join(texts)


def _format_ranges(ranks: Sequence[int]) -> str:
    """Format ascending ranks as ranges, such as "0-3, 5", truncated after the first few."""
    runs: list[list[int]] = []
    for rank in ranks:
        if runs and runs[-1][-1] == rank - 1:
            runs[-1] = [runs[-1][0], rank]
        else:
            runs.append([rank])
    shown = ["-".join(map(str, run)) for run in runs[:_SHOWN]]
    return ", ".join(shown) + (", ..." if len(runs) > _SHOWN else "")


def _describe_neighbor_counts(steps: Sequence[Any]) -> str:
    """Describe how many neighbours each worker sends to per step, given a period's mixing matrices."""
    counts = [count - 1 for one in steps for count in (one != 0).sum(axis=0).tolist()]
    low, high = min(counts), max(counts)
    number = f"{low}" if low == high else f"{low} to {high}"
    return f"{number} per worker and step, with one message to each"


def _describe_gap(steps: Sequence[Any], size: int) -> str:
    """Compute the spectral gap of a period's mixing matrices, and explain it in a sentence."""
    from quorate.exchange import topology_spectrum

    if size > GAP_UP_TO:
        return (
            f"not computed for more than {GAP_UP_TO:,} workers; use `quorate.exchange.topology_spectrum.spectral_gap`"
        )
    try:
        gap = topology_spectrum.compute_gap(steps)
    except RuntimeError:
        return "not found: the graph mixes slowly, and is directed or changes"
    if gap == 1:
        often = "one step" if len(steps) == 1 else f"{len(steps)} steps"
        return f"1: after {often} of mixing without training, all workers have their exact mean"
    return f"{gap:.4g}: a step of mixing without training multiplies the consensus distance by {1 - gap:.7g}"
