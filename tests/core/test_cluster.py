from __future__ import annotations

import statistics
from math import exp

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import ValidationError

from quorate.core.cluster import Cluster, Distribution, find_missing_units
from quorate.core.prng import Rand


@pytest.mark.parametrize(
    ("given_value", "seconds"),
    [
        ("100 us", 1e-4),
        ("0.5ms", 5e-4),
        (" 2 s ", 2.0),
        ("1e-3 min", 0.06),
        ("1 h", 3600.0),
        (0.25, 0.25),
        ("7 ns", 7e-9),
    ],
)
def test_durations_are_parsed_to_seconds(given_value, seconds):
    assert Cluster(latency=given_value).latency == pytest.approx(seconds, rel=1e-15)


@pytest.mark.parametrize(
    ("given_value", "rate"),
    [
        ("100 Mbit/s", 12.5e6),
        ("1 Gbit/s", 125e6),
        ("1 Gbps", 125e6),
        ("8 bit/s", 1.0),
        ("10 MB/s", 1e7),
        ("3 B/s", 3.0),
        (5, 5.0),
    ],
)
def test_rates_are_parsed_to_bytes_per_second(given_value, rate):
    assert Cluster(uplink=given_value).uplink == rate


def test_forgotten_units_are_reported():
    assert (
        find_missing_units(Cluster(uplink="1 Mbit/s", latency="300 ms", node=[{"ranks": [1], "downlink": 2000}])) == []
    )
    slow = Cluster(uplink=10, latency=50, node=[{"ranks": [1], "seconds_per_sample": 100}])
    assert find_missing_units(slow) == [
        '`uplink = 10` means 10 bytes per second; with a unit: uplink = "100 Mbit/s"',
        '`latency = 50` means 50 seconds; with a unit: latency = "10 ms"',
        '`seconds_per_sample = 100` means 100 seconds; with a unit: seconds_per_sample = "10 ms"',
    ]


def test_a_link_may_be_without_limit():
    assert Cluster(uplink=float("inf")).uplink == float("inf")


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"latency": "1 m"}, "write a number with one of the units s, ms, us, ns, min, h, not '1 m'"),
        ({"latency": "fast"}, "write a number with one of the units s, ms, us, ns, min, h, not 'fast'"),
        ({"uplink": "1 mb/s"}, "bit/s, kbit/s, Mbit/s, Gbit/s, B/s, kB/s, MB/s, GB/s, not '1 mb/s'"),
        ({"latency": -1.0}, "Input should be greater than or equal to 0"),
        ({"latency": float("inf")}, "Input should be a finite number"),
        ({"downlink": 0}, "Input should be greater than 0"),
        ({"downlink": "0 MB/s"}, "Input should be greater than 0"),
        ({"downlink": float("nan")}, "Input should be greater than 0"),
        ({"latency": "1.2.3 s"}, "min, h, not '1.2.3 s'"),
        ({"node": [{"ranks": []}]}, "at least 1 item"),
        ({"node": [{"ranks": [0], "speed": 1}]}, "Extra inputs are not permitted"),
        ({"bandwidth": 1}, "Extra inputs are not permitted"),
    ],
)
def test_invalid_settings_are_refused(settings, expected):
    with pytest.raises(ValidationError) as error:
        Cluster(**settings)
    assert expected in str(error.value)


def test_later_node_override_takes_precedence():
    cluster = Cluster(
        uplink=8.0,
        node=(
            {"ranks": (1, 2), "uplink": 4.0, "latency": 0.5},
            {"ranks": (2, 9), "uplink": "16 bit/s", "seconds_per_sample": "1 ms"},
        ),
    )
    assert [cluster.machine_value(rank, "uplink") for rank in range(4)] == [8.0, 4.0, 2.0, 8.0]
    assert [cluster.machine_value(rank, "latency") for rank in range(4)] == [50e-6, 0.5, 0.5, 50e-6]
    assert [cluster.machine_value(rank, "seconds_per_sample") for rank in (0, 2)] == [100e-6, 1e-3]


@pytest.mark.integration
@given(name=st.sampled_from(["lognormal", "exponential", "uniform"]), seed=st.integers(0, 2**62))
def test_draws_are_repeatable_and_not_negative(name, seed):
    distribution = Distribution(name=name, median=2.0, low=1.0, high=3.0)
    assert distribution.draw(Rand(seed)) == distribution.draw(Rand(seed)) >= 0
    assert name != "uniform" or 1.0 <= distribution.draw(Rand(seed)) <= 3.0


@pytest.mark.integration
@pytest.mark.parametrize("name", ["lognormal", "exponential", "uniform"])
def test_sample_median_matches_the_configured_median(name):
    distribution = Distribution(name=name, median=2.0, sigma=0.5, low=1.0, high=3.0)
    draws = sorted(distribution.draw(Rand(0).fold(k)) for k in range(4_000))
    assert statistics.median(draws) == pytest.approx(2.0, rel=0.05)
    if name == "lognormal":
        assert draws[round(0.8413 * 4_000)] == pytest.approx(2.0 * exp(0.5), rel=0.05)


def test_speeds_are_drawn_once_a_node_or_anew_each_step():
    once, anew = (Cluster(seconds_per_sample={"name": "lognormal", "drawn": drawn}) for drawn in ("node", "step"))
    speeds = [once.speed(rank, Rand(0)) for rank in range(3)]
    assert all(speed(0, 0) == speed(7, 1) for speed in speeds)
    assert len({speed(0, 0) for speed in speeds}) == 3
    assert len({anew.speed(1, Rand(0))(2, count) for count in range(5)}) == 5
    assert anew.speed(1, Rand(0))(3, 0) == anew.speed(1, Rand(0))(3, 0)
    assert anew.speed(1, Rand(0))(3, 0) != anew.speed(1, Rand(1))(3, 0)


@pytest.mark.parametrize(
    ("event", "expected"),
    [
        ({"kind": "pause"}, 'a pause needs `lasts`, e.g. lasts = "2 s"'),
        ({"kind": "slow", "factor": 2.0}, 'a slow needs `lasts`, e.g. lasts = "2 s"'),
        (
            {"kind": "slow", "lasts": 1.0},
            'a "slow" event needs `factor`, the slowdown of computation, e.g. factor = 3.0',
        ),
        ({"kind": "pause", "lasts": 1.0, "factor": 2.0}, 'a pause has no `factor`; only a "slow" event has one'),
        (
            {"kind": "crash", "lasts": "1 s"},
            'a crash has no `lasts`; an event of the kind "join" brings a rank back',
        ),
        ({"kind": "crash", "others": [2]}, 'a crash has no `others`; only a "cut" event has them'),
        ({"kind": "cut", "others": [1]}, "it names rank 1 twice"),
        ({"kind": "crash", "ranks": [3, 3]}, "it names rank 3 twice"),
        ({"kind": "pause", "lasts": 0.0}, "Input should be greater than 0"),
        ({"kind": "slow", "lasts": 1.0, "factor": 0.0}, "Input should be greater than 0"),
        ({"kind": "slow", "lasts": 1.0, "factor": float("inf")}, "Input should be a finite number"),
        ({"kind": "crash", "ranks": []}, "at least 1 item"),
        ({"kind": "crash", "ranks": [-1]}, "greater than or equal to 0"),
        ({"kind": "cut", "others": []}, "at least 1 item"),
        ({"kind": "halt"}, "Input should be 'pause', 'slow', 'crash', 'join' or 'cut'"),
        ({"kind": "crash", "at": "soon"}, "write a number with one of the units s, ms, us, ns, min, h, not 'soon'"),
        ({"kind": "crash", "rank": 1}, "Extra inputs are not permitted"),
    ],
)
def test_events_with_missing_or_superfluous_fields_are_refused(event, expected):
    with pytest.raises(ValidationError) as error:
        Cluster(event=[{"at": 1.0, "ranks": [1]} | event])
    assert expected in str(error.value)


def test_event_ends_after_its_duration_or_never():
    cluster = Cluster(
        event=[{"kind": "pause", "at": "2 s", "ranks": [1], "lasts": "500 ms"}, {"kind": "cut", "at": 1, "ranks": [1]}]
    )
    assert [each.until for each in cluster.event] == [2.5, float("inf")]


def test_times_of_encoding_and_messages_are_stored_only_where_they_are_given():
    before = Cluster(node=[{"ranks": [1], "latency": 0.1}]).model_dump(mode="json")
    assert not {"encoding", "overhead"} & {*before, *before["node"][0]}
    given = Cluster(encoding=2, overhead="0.3 ms", node=[{"ranks": [1], "encoding": 5}])
    assert [given.machine_value(rank, "encoding") for rank in (0, 1)] == [2, 5]
    assert Cluster(**given.model_dump(mode="json")) == given


def test_node_ranks_from_a_range_or_list_become_the_same_tuple():
    one, other = (Cluster(node=[{"ranks": ranks, "uplink": 5e6}]) for ranks in (range(0, 8, 2), [0, 2, 4, 6]))
    assert [one.machine_value(rank, "uplink") == 5e6 for rank in range(8)] == [True, False] * 4
    assert (one, one.model_dump_json()) == (other, other.model_dump_json())
    assert one.node[0].ranks == (0, 2, 4, 6)
