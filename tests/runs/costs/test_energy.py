from __future__ import annotations

from math import fsum

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.cluster import Cluster
from quorate.runs import run as runs
from quorate.runs import run_folder
from quorate.runs.costs.energy import energy, format_energy, is_known
from quorate.runs.recipe.recipe import load
from tests.commands import write_recipe


def trace(seconds, *workers):
    """Return the summary of workers that compute for some seconds, and send some bytes."""
    keys = ("computing_seconds", "sent_bytes", "away_seconds", "host", "measured_joules")
    return {"seconds": seconds, "workers": [dict(zip(keys, each, strict=False)) for each in workers]}


@pytest.mark.integration
@given(
    own=st.lists(st.tuples(st.floats(0, 1), st.integers(0, 10**13), *[st.floats(0, 500)] * 6), min_size=1, max_size=5),
    seconds=st.floats(0, 1e6),
    pue=st.floats(1, 3),
)
def test_joules_money_and_co2_are_those_of_the_formula(own, seconds, pue):
    nodes = [
        {
            "ranks": (rank,),
            "watts": {"idle": idle, "busy": idle + more},
            "joules_per_gb": per_gb,
            "price": {"kwh": kwh, "hour": hour, "gb": 0.09},
            "grams_per_kwh": grams,
        }
        for rank, (_, _, idle, more, per_gb, kwh, hour, grams) in enumerate(own)
    ]
    found = energy(Cluster(pue=pue, node=nodes), trace(seconds, *((seconds * b, sent, 0.0) for b, sent, *_ in own)))
    joules = [
        pue * (idle * seconds + more * seconds * busy + per_gb / 1e9 * sent)
        for busy, sent, idle, more, per_gb, *_ in own
    ]
    money = [
        used / 3.6e6 * kwh + hour * seconds / 3600 + 0.09 * sent / 1e9
        for used, (_, sent, _, _, _, kwh, hour, _) in zip(joules, own, strict=True)
    ]
    assert found["joules"] == pytest.approx(fsum(joules), rel=1e-9)
    assert found["joules"] == pytest.approx(found["machine_joules"] + found["network_joules"], rel=1e-9)
    assert found["money"] == pytest.approx(fsum(money), rel=1e-9)
    grams = fsum(used / 3.6e6 * each[-1] for used, each in zip(joules, own, strict=True))
    assert found["grams"] == pytest.approx(grams, rel=1e-9)


def test_absent_machine_uses_no_energy_or_money():
    watts = {"idle": 10, "busy": 20}
    found = energy(Cluster(watts=watts, price={"hour": 36}), trace(100, (5, 0, 40)))
    assert (found["joules"], found["money"]) == pytest.approx((60 * 10 + 5 * 10, 0.6))


def test_workers_of_a_host_share_its_measured_joules():
    cluster = Cluster(joules_per_gb=0, currency="EUR", price={"kwh": 3.6e6}, node=[{"ranks": (2,), "price": {}}])
    measured = [(1, 0, 0, "a", 50.0), (1, 0, 0, "a", 52.0), (1, 0, 0, "b", 7.0)]
    found = energy(cluster, trace(10, *measured))
    assert (found["source"], found["joules"], found["money"]) == ("measured", 59.0, pytest.approx(52.0))
    assert format_energy(found) == "59.0 J, 7.78 mg CO2, price 52 EUR, measured"


def test_energy_is_modelled_unless_all_hosts_measure_it():
    found = energy(Cluster(), trace(10, (1, 0, 0, "a", 50.0), (1, 0, 0, "b")))
    assert (found["source"], found["joules"]) == ("modelled", pytest.approx(2 * (10 * 0.74 + 2.76)))
    assert found["money"] is None


def test_without_the_clients_times_nothing_is_known():
    """As on the server of a real federation; machines that compute in no time are known by their samples."""
    server, client = {"computing_seconds": 0.0, "samples": 0.0}, {"computing_seconds": 0.0, "samples": 32.0}
    assert [is_known({"workers": [server, each]}) for each in (server, client)] == [False, True]


@pytest.mark.integration
def test_a_run_s_result_holds_its_energy(tmp_path):
    chosen = load(write_recipe(tmp_path, {"cluster": {"watts": {"idle": 1, "busy": 3}}}, "first_run"))
    result = runs.simulate(chosen, chosen.workers, tmp_path / "run")
    assert run_folder.read(tmp_path / "run")["result"]["energy"] == result["energy"]
    computing = result["costs"]["worker"]["computing_seconds"]
    assert result["energy"]["machine_joules"] == pytest.approx(8 * (result["clock_seconds"] + 2 * computing))
    assert result["energy"]["network_joules"] == pytest.approx(3600 * result["bytes"] / 1e9)
