from __future__ import annotations

from functools import partial

import pytest
import torch

from quorate.core.cluster import Cluster, Exceptional
from quorate.exchange.collectives.common.measured_links import level_rates, measure_links
from quorate.exchange.collectives.load_balanced import load_balanced
from tests.tiny import FREE, randn, simulate

pytestmark = pytest.mark.integration

MBIT = 125e3  # bytes per second


def describe(*links, latency=1e-3):
    nodes = (
        Exceptional(ranks=(rank,), uplink=up * MBIT, downlink=down * MBIT) for rank, (up, down) in enumerate(links)
    )
    return Cluster(latency=latency, node=tuple(nodes))


@pytest.mark.parametrize("latency", [1e-4, 30e-3])
def test_each_worker_finds_the_rate_of_its_slower_direction(latency):
    cluster = describe((30, 30), (10, 50), (50, 10), (20, 20), (10, 10), latency=latency)
    found = simulate(partial(measure_links, closed={1, 2}), 5, cluster, check_aliasing=True)
    assert len(set(found)) == 1
    assert [rate / MBIT for rate in found[0].rates] == pytest.approx([30, 10, 10, 20, 10], rel=0.1)


def test_the_sum_has_the_same_bits_on_any_links():
    expected = sum(randn(100, seed=rank) for rank in range(4))
    for cluster in (FREE, describe(), describe((5, 5), (50, 50), (5, 5), (9, 9))):
        found = simulate(lambda node: load_balanced(node, randn(100, seed=node.rank), links="measured"), 4, cluster)
        assert all(torch.equal(each, expected) for each in found)


def test_links_are_measured_once_and_the_description_is_ignored():
    reports = []
    misleading = describe((5, 5), (50, 50), (5, 5), (5, 5))

    async def program(node):
        for _ in range(2):
            await load_balanced(node, torch.zeros(9), cluster=misleading, links="measured", on_links=reports.append)

    simulate(program, 4, describe((5, 5), (5, 5), (50, 50), (5, 5)))
    (links,) = reports
    assert [each.share for each in links] == pytest.approx([0, 0, 1, 0], abs=0.02)


def test_nearly_equal_rates_count_as_equal():
    assert level_rates([10.5, 50, 9.5, 10, 13]) == (10, 50, 10, 10, 13)
