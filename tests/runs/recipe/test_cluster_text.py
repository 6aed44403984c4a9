from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.energy_settings import Power
from quorate.core.quantities import bytes_per_second, seconds
from quorate.runs.recipe.cluster_file import load_cluster
from quorate.runs.recipe.cluster_text import _RATES, _SECONDS, Machine, cluster_text, format_quantity

FAST = Machine(host="a", seconds_per_sample=1e-4, uplink=12.5e6, downlink=12.5e6, latency=5e-4)


def described(tmp_path, machines):
    path = tmp_path / "cluster.toml"
    path.write_text(cluster_text(machines, "measured"))
    return load_cluster(path, len(machines))


def test_common_values_are_written_once_and_exceptions_as_node_tables():
    slow = FAST.model_copy(update={"uplink": 1.27e6, "seconds_per_sample": 4.5e-4})
    near = FAST.model_copy(update={"uplink": 12.6e6})
    assert cluster_text([FAST, slow, near, slow, FAST], "first line\n\nthird line") == (
        "# first line\n#\n# third line\n\n"
        'seconds_per_sample = "100 us"\nuplink = "100 Mbit/s"\ndownlink = "100 Mbit/s"\nlatency = "500 us"\n'
        'transport = "gloo"\n\n'
        '[[node]]\nranks = [1, 3]\nseconds_per_sample = "450 us"\nuplink = "10.2 Mbit/s"\n'
    )


@pytest.mark.integration
@given(
    st.lists(
        st.builds(
            Machine,
            host=st.just("a"),
            seconds_per_sample=st.floats(1e-9, 1e3),
            uplink=st.floats(1e3, 1e11),
            downlink=st.floats(1e3, 1e11),
            latency=st.floats(0, 10),
            encoding=st.none() | st.floats(0.1, 100),
            overhead=st.none() | st.floats(0, 1),
            memory=st.none() | st.floats(1e6, 1e13),
            watts=st.none() | st.floats(0, 400).map(lambda idle: Power(idle=idle, busy=2 * idle)),
        ),
        min_size=1,
        max_size=6,
    )
)
def test_every_machine_is_read_as_it_was_measured(tmp_path_factory, machines):
    cluster = described(tmp_path_factory.mktemp("cluster"), machines)
    for rank, machine in enumerate(machines):
        for key in ("seconds_per_sample", "uplink", "downlink"):
            assert cluster.machine_value(rank, key) == pytest.approx(getattr(machine, key), rel=0.21)
        assert cluster.machine_value(rank, "latency") == pytest.approx(machine.latency, rel=0.21, abs=21e-6)
        for key, least in (("encoding", 0.21), ("overhead", 101e-6)):
            measured = getattr(machine, key)
            assert cluster.machine_value(rank, key) == (
                None if measured is None else pytest.approx(measured, rel=0.21, abs=least)
            )
        assert (cluster.machine_value(rank, "memory") is None) == (machine.memory is None)
        assert (cluster.machine_value(rank, "watts") is None) == (machine.watts is None)


@given(st.floats(1e-7, 1e6))
def test_formatted_quantities_round_trip_to_three_digits(value):
    assert seconds(format_quantity(value, _SECONDS)) == pytest.approx(value, rel=0.006)
    assert bytes_per_second(format_quantity(value * 1e5, _RATES)) == pytest.approx(value * 1e5, rel=0.006)


def test_rounding_up_to_1000_switches_to_the_next_unit():
    assert format_quantity(0.0009999, _SECONDS) == "1 ms"
    assert format_quantity(0.0, _SECONDS) == "0 ns"
    assert format_quantity(125e6, _RATES) == "1 Gbit/s"
