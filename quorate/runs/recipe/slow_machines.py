"""Leaves the slowest machines of a cluster out."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

from quorate.core.cluster import Cluster, Distribution, Exceptional, sites_among
from quorate.core.prng import Rand
from quorate.runs.recipe.tables.machines import mean_speeds

_CLEARLY = 1.5  # times as slow as the median
_PER_MACHINE = tuple(name for name in Exceptional.model_fields if name != "ranks")


def slowest(cluster: Cluster, size: int, rand: Rand) -> list[tuple[int, ...]]:
    """Return sets of ranks that may be worth leaving out: those with slow compute, with slow links, or with either.

    A set never has more than half of all machines.
    """
    computing = _outliers(mean_speeds(cluster, size, rand))
    links = _outliers(
        [
            1 / min(cluster.machine_value(rank, "uplink"), cluster.machine_value(rank, "downlink"))
            for rank in range(size)
        ]
    )
    sets = dict.fromkeys(tuple(sorted(each)) for each in (computing, links, computing | links))
    return [each for each in sets if 0 < len(each) <= size / 2]


def _outliers(values: Sequence[float]) -> set[int]:
    """Return the indices of the values that exceed 1.5 times the median."""
    return {rank for rank, value in enumerate(values) if value > _CLEARLY * median(values)}


def fastest(cluster: Cluster, size: int, rand: Rand) -> int:
    """Return the rank of the machine that computes fastest; the first one in case of a tie."""
    speeds = mean_speeds(cluster, size, rand)
    return speeds.index(min(speeds))


def cluster_without(cluster: Cluster, size: int, left_out: Sequence[int], rand: Rand) -> Cluster:
    """Return the cluster without the ranks `left_out`; the others keep their speeds and links, and are renumbered."""
    kept, groups = [rank for rank in range(size) if rank not in left_out], dict[str, list[int]]()
    nodes = dict[str, dict[str, object]]()
    for place, rank in enumerate(kept):
        values = {name: cluster.machine_value(rank, name) for name in _PER_MACHINE}
        speed = values["seconds_per_sample"]
        if isinstance(speed, Distribution) and speed.drawn == "node":
            values["seconds_per_sample"] = cluster.speed(rank, rand)(0, 0)
        differs = {name: value for name, value in values.items() if value != getattr(cluster, name)}
        nodes[repr(differs)] = differs
        groups.setdefault(repr(differs), []).append(place)
    found = [Exceptional(ranks=tuple(places), **nodes[key]) for key, places in groups.items() if nodes[key]]  # type: ignore[arg-type]
    return cluster.model_copy(update={"node": tuple(found), "site": sites_among(cluster, kept) or None})
