from __future__ import annotations

import time

import numpy as np
import pytest

from quorate.runs.report.federation import (
    draw_client_drift,
    draw_client_results,
    draw_label_distribution,
    draw_participation,
    draw_privacy,
    draw_rounds,
    pictures,
)
from quorate.runs.report.page import write_report
from quorate.runs.report.rounds import read_client_results, read_run_rounds
from quorate.runs.report.run_record import load
from quorate.runs.report.table import cells, titles
from tests.runs.report.page_text import body
from tests.runs.report.runs import write_run
from tests.runs.report.sample_federation import write_federation


@pytest.mark.integration
def test_federation_report_shows_rounds_and_clients(tmp_path):
    text = body(write_report([write_federation(tmp_path / "a")], tmp_path / "report.html"))
    assert "federated with 8 clients on simulator" in text
    for title in ("Rounds", "Participation of clients", "Results by client: accuracy"):
        assert f"<h2>{title}</h2>" in text
    for said in ("Labels of the clients", "0.7123", "client 3 failed", "Number 7 is the server", "<dt>clients</dt>"):
        assert said in text
    assert "<span>rounds</span>" in text
    assert "Where each worker" not in text
    assert "<script>alert" not in text


@pytest.mark.slow
def test_federations_are_compared_in_rounds(tmp_path):
    records = [load(write_federation(tmp_path / name)) for name in "ab"]
    assert "rounds" in titles(federated=True)
    assert "steps" not in titles(federated=True)
    assert len(cells(records)[0]) == len(titles(federated=True))
    text = body(write_report([tmp_path / "a", tmp_path / "b"], tmp_path / "report.html"))
    assert "<th>rounds</th>" in text
    mixed = body(write_report([tmp_path / "a", write_run(tmp_path / "c")], tmp_path / "report.html"))
    assert "<th>steps</th>" in mixed


def test_round_figures_count_replies_by_outcome(tmp_path):
    noted = read_run_rounds(write_federation(tmp_path / "a"))
    picture = draw_rounds(noted)
    drawn = {trace.name: list(trace.y) for trace in picture.figure.data}
    assert drawn["accepted"] == [3.0] * 40
    assert drawn["late"] == drawn["refused"] == drawn["gone"] == [1.0] * 40
    assert (drawn["up"][-1], drawn["down"][-1]) == (40.0, 120.0)
    assert "120 accepted, 40 late, 40 refused, 40 gone" in picture.reading
    assert "client 0: </script>" in picture.reading
    part = draw_participation(noted, 8)
    taken = next(trace for trace in part.figure.data if trace.name == "accepted")
    assert sum(taken.y) == 120


@pytest.mark.integration
@pytest.mark.parametrize("number", [200, 201, 1000, 1037])
def test_many_rounds_are_added_up(tmp_path, number):
    noted = read_run_rounds(write_federation(tmp_path / "a", number=number))
    figure = draw_rounds(noted).figure
    taken = next(trace for trace in figure.data if trace.name == "accepted")
    assert len(taken.x) <= 200
    assert taken.x[-1] == number
    up = next(trace for trace in figure.data if trace.name == "up")
    assert len(up.x) == len(up.y)
    assert up.y[-1] in (number, number / 1000)


@pytest.mark.integration
def test_ten_thousand_clients_stay_small_and_quick(tmp_path):
    folder, began = write_federation(tmp_path / "a", n=10_000, number=200), time.perf_counter()
    drawn = pictures(load(folder))
    assert time.perf_counter() - began < 20
    assert sum(len(picture.figure.to_json(engine="json")) for picture in drawn) < 500_000
    assert "10,000" in drawn[1].reading


def test_caption_counts_clients_that_do_better_alone(tmp_path):
    write_federation(tmp_path / "a")
    known = read_client_results(tmp_path / "a")
    worse = int((known.values["federated"] < known.values["alone"]).sum())
    assert f"{worse} of 8 have a better result alone" in draw_client_results(known).reading


def test_label_distribution_distance_matches_a_worked_example():
    apart = draw_label_distribution(np.array([[4.0, 0.0], [0.0, 4.0], [2.0, 2.0]]), 3)
    assert "33.3 %" in apart.reading
    assert "Shows" not in apart.reading
    alike = draw_label_distribution(np.array([[1.0, 3.0], [2.0, 6.0], [0.0, 0.0]]), 5)
    assert "Shows the first 3 of 5 clients" in alike.reading


def test_drift_figure_needs_finite_client_and_step_norms():
    assert draw_client_drift([{"step": 1.0, "client_norm": 2.0}]) is None
    assert draw_client_drift([{"step": 1.0, "client_norm": float("inf"), "step_norm": 1.0}]) is None
    assert "is 4." in draw_client_drift([{"step": 1.0, "client_norm": 2.0, "step_norm": 0.5}]).reading
    assert draw_client_drift([{"step": 1.0, "client_norm": 0.0, "step_norm": 0.0}]) is not None


@pytest.mark.integration
def test_federation_killed_before_its_first_round_has_a_report(tmp_path):
    folder = write_federation(tmp_path / "a", number=0, status="running", result=None)
    (folder / "clients.json").unlink()
    text = body(write_report([folder], tmp_path / "report.html"))
    assert "is still running, or was killed" in text


def test_accuracy_is_drawn_against_epsilon():
    assert draw_privacy([{"step": 1.0, "accuracy": 0.5}]) is None
    drawn = draw_privacy([{"accuracy": 0.5, "epsilon": 1.0}, {"step": 3.0}, {"accuracy": 0.75, "epsilon": 2.5}])
    assert list(drawn.figure.data[0].x) == [1.0, 2.5]
    assert "2.5 in the end" in drawn.reading
    assert "example" in draw_privacy([{"test_loss": 0.5, "example_epsilon": 1.0}]).reading
