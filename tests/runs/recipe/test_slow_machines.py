from __future__ import annotations

from pathlib import Path

from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.cluster import Cluster, Distribution
from quorate.core.prng import Rand
from quorate.runs.recipe.cluster_file import load_cluster
from quorate.runs.recipe.slow_machines import cluster_without, fastest, slowest


def test_the_slowest_machines_are_those_with_slow_processors_or_links():
    assert slowest(load_cluster(Path("mixed"), 16), 16, Rand(0)) == [(5, 11), (13, 14, 15), (5, 11, 13, 14, 15)]
    assert slowest(load_cluster(Path("data_centre"), 8), 8, Rand(0)) == []
    assert fastest(load_cluster(Path("volunteers"), 8), 8, Rand(0)) == 0


@settings(max_examples=20)
@given(st.sets(st.integers(0, 7), max_size=6), st.booleans())
def test_the_other_machines_keep_their_speeds_and_links(left_out, drawn):
    cluster, rand = load_cluster(Path("volunteers"), 8), Rand(3)
    if drawn:
        speeds = Distribution(name="lognormal")
        cluster = Cluster(seconds_per_sample=speeds, node=cluster.node)
    kept = [rank for rank in range(8) if rank not in left_out]
    fewer = cluster_without(cluster, 8, sorted(left_out), rand)
    for place, rank in enumerate(kept):
        assert fewer.speed(place, rand)(0, 0) == cluster.speed(rank, rand)(0, 0)
        for field in ("uplink", "downlink", "latency", "watts", "price"):
            assert fewer.machine_value(place, field) == cluster.machine_value(rank, field)
