"""Counts and quantiles of answers."""

from __future__ import annotations

from quorate.serving.tiers.latencies import Latencies


def test_quantiles_are_those_of_the_sorted_latencies():
    latencies = Latencies()
    for number in range(100, 0, -1):
        latencies.record_answer("cloud" if number > 50 else "device", number / 100)
    latencies.record_refusal()
    latencies.record_failure()
    found = latencies.statistics()
    assert (found.requests, found.busy, found.failed) == (102, 1, 1)
    assert (found.total.answers, found.total.p50, found.total.p99) == (100, 0.5, 0.99)
    assert (found.places["device"].answers, found.places["device"].p50) == (50, 0.25)
    assert found.to_json()["places"]["cloud"]["p99"] == 1.0


def test_without_an_answer_there_is_no_quantile():
    assert Latencies().statistics().total == (0, None, None)
