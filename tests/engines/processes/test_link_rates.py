from __future__ import annotations

from math import inf

import pytest
import torch
import torch.distributed as dist
from hypothesis import given
from hypothesis import strategies as st
from torch.distributed import HashStore

from quorate.core.errors import RunError
from quorate.engines.processes.link_rates import (
    by_machine,
    fit_switch_latencies,
    lower_contended_rates,
    measure_links,
    steady_rate,
)
from quorate.engines.processes.node import ProcessNode


def test_a_single_worker_has_no_link(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    dist.init_process_group("gloo", store=HashStore(), rank=0, world_size=1)
    try:
        with pytest.raises(RunError, match="a single worker has no link that could be measured\nhint: --workers 2"):
            measure_links(ProcessNode())
    finally:
        dist.destroy_process_group()


@given(st.lists(st.floats(1e3, 1e9), min_size=1, max_size=5))
def test_flows_at_a_steady_pace_add_up(rates):
    arrivals = torch.arange(1, 17, dtype=torch.float64).expand(len(rates), 16) / 16
    assert steady_rate(arrivals, [int(rate) for rate in rates]) == pytest.approx(sum(rates), rel=0.01)


def test_rate_estimate_ignores_stalls_after_packet_loss():
    arrivals = torch.arange(16, dtype=torch.float64)[None] / 16
    arrivals[0, 6:9] = arrivals[0, 9]
    assert steady_rate(arrivals, [1600]) == pytest.approx(1600)
    arrivals[0, 9:] += 5.0  # TCP has waited for its timer
    assert steady_rate(arrivals, [1600]) == pytest.approx(1600)


@given(st.lists(st.floats(0, 0.1), min_size=3, max_size=6))
def test_latencies_follow_from_round_trips(latencies):
    one_way = torch.tensor(latencies, dtype=torch.float64)
    found = fit_switch_latencies(2 * (one_way[:, None] + one_way), [f"host {rank}" for rank in range(len(latencies))])
    assert found == pytest.approx(latencies, abs=1e-9)


def test_two_workers_have_half_of_the_latency_each():
    assert fit_switch_latencies(torch.tensor([[inf, 0.04], [0.04, inf]]), ["a", "b"]) == pytest.approx([0.01, 0.01])


def test_latency_fit_ignores_round_trips_within_a_machine():
    trips = torch.full((4, 4), 0.04)
    trips[0, 1] = trips[1, 0] = trips[2, 3] = trips[3, 2] = 1e-5
    assert fit_switch_latencies(trips, ["a", "a", "b", "b"]) == pytest.approx([0.01] * 4)


def test_ranks_of_a_machine_have_one_link():
    assert by_machine(["a", "b", "a", "a"], [1.0, 9.0, 3.0, 2.0]) == [2.0, 9.0, 2.0, 2.0]


def test_contended_links_get_their_measured_lower_rate():
    up, down, ring = [100.0, 100.0, 10.0], [100.0, 50.0, 100.0], [(0, 1), (1, 2), (2, 0)]
    assert lower_contended_rates(up, down, ring, [46.0, 92.0, 9.2]) == (
        up,
        down,
    )  # all that the clock lets pass in both directions
    lowered_up, lowered_down = lower_contended_rates(up, down, ring, [23.0, 92.0, 9.2])
    assert lowered_up == pytest.approx([25.0, 100.0, 10.0])
    assert lowered_down == pytest.approx([100.0, 25.0, 100.0])
