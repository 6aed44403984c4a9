"""Curves are of the model that a run would return, and what is recorded changes no bit of it."""

from __future__ import annotations

import pytest

import quorate
from tests.programs.catalog import NAMES
from tests.tiny import classes

pytestmark = pytest.mark.usefixtures("without_reports")
UNEVEN = (
    'latency = "100 us"\nseconds_per_sample = { name = "exponential", drawn = "step" }\nuplink = 1e8\ndownlink = 1e8\n'
)
BARRIER = {"barrier": 4}
ASYNCHRONOUS = {
    "ad_psgd": BARRIER,
    "downpour": BARRIER,
    "easgd": {"asynchronous": True, **BARRIER},
    "parameter_server": {"staleness": 2, **BARRIER},
}
TABLES = {
    "ad_psgd": {"topology": {"name": "star"}},
    "coded_sgd": {"code": {"name": "repetition", "s": 0}},
    "diloco": {"period": {"name": "every", "tau": 3}},
    "hierarchical_local_sgd": {
        "period": {"name": "every", "tau": 3},
        "site_period": {"name": "every", "tau": 2},
        "sites": {"ranks": [[0, 1], [2, 3]]},
    },
    "local_sgd": {"period": {"name": "every", "tau": 3}},
}


def trained(out, name, steps=6, **record):
    """Train with a program on machines of changing speed."""
    cluster = out.with_suffix(".toml")
    cluster.write_text(UNEVEN)
    tables = {"optimizer": {"name": "sgd", "lr": 0.1}, "cluster": cluster} | TABLES.get(name, {})
    program = {"name": name, "steps": steps, "batch": 4} | ASYNCHRONOUS.get(name, {})
    return quorate.run(classes(), simulate=4, out=out, program=program, record=record, **tables)


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_recording_changes_no_bit_and_the_last_point_is_of_the_result(name, tmp_path):
    quiet = trained(tmp_path / "quiet", name, evaluate=0, checkpoint=0)
    busy = trained(tmp_path / "busy", name, metrics=1, evaluate=1, checkpoint=2, histogram=1)
    assert busy.result["parameters_sha256"] == quiet.result["parameters_sha256"]
    for run in (quiet, busy):
        assert run.metrics[-1]["test_loss"] == run.loss
    assert [line["step"] for line in busy.metrics if "test_loss" in line] == [1, 2, 3, 4, 5, 6]


@pytest.mark.integration
def test_a_point_of_the_curve_is_the_result_of_a_run_that_ends_there(tmp_path):
    """Also between two averages; see the law of all programs."""
    curve = trained(tmp_path / "whole", "local_sgd", evaluate=1).metrics
    ended = trained(tmp_path / "ended", "local_sgd", steps=2)
    assert curve[1]["test_loss"] == pytest.approx(ended.loss, rel=1e-6)
