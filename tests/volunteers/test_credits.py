from __future__ import annotations

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.engines.grpc.control_plane import ClientStatus
from quorate.volunteers import credits
from quorate.volunteers.register import Volunteer


def client(number, state="waiting", problem=""):
    return ClientStatus(number, f"x-{number}", state, 1.0, 0, 0, 0, 0, problem)


def volunteer(name, numbers, registrations=None):
    registrations = {f"{name}{each}": each for each in registrations or numbers}
    return Volunteer(name=name, numbers=numbers, enrolled=0.0, registrations=registrations)


def test_both_connections_of_a_volunteer_are_one_row_and_the_largest_is_first():
    clients = [client(0, "away"), client(1, "asked"), client(2, "shut out"), client(3)]
    volunteers = [volunteer("a", (0, 1)), volunteer("b", (2, 3)), volunteer("left", (), (11, 12))]
    rows = credits.rows(volunteers, clients, {0: 10.0, 1: 20.0, 2: 50.0, 11: 12.0, 12: 8.0}, {2: "forged"})
    assert [(row.name, row.samples, row.share, row.state, row.reason) for row in rows] == [
        ("b", 50.0, 0.5, "excluded", "forged"),
        ("a", 30.0, 0.3, "training", ""),
        ("left", 20.0, 0.2, "away", ""),
    ]


@pytest.mark.parametrize(
    ("state", "shown"),
    [
        ("away", ("away", "")),
        ("never seen", ("away", "")),
        ("revoked", ("excluded", "by the organiser")),
    ],
)
def test_error_messages_of_a_volunteer_s_machine_are_not_shown(state, shown):
    own = client(0, state, problem="`/home/anna/secret` can't be read")
    (row,) = credits.rows([volunteer("a", (0,))], [own], {}, {})
    assert (row.state, row.reason) == shown


@given(cuts=st.lists(st.integers(0, 500), max_size=3), count=st.integers(0, 450))
@settings(max_examples=10)
def test_metrics_are_read_once_while_they_are_written(tmp_path_factory, cuts, count):
    path = tmp_path_factory.mktemp("run") / "metrics.jsonl"
    lines = [json.dumps({"step": step, "train_loss": 1 / (step + 1), "accuracy": step / 1000}) for step in range(count)]
    text, metrics = "".join(line + "\n" for line in lines), credits.RecordedMetrics(path)
    for cut in sorted(cuts):
        path.write_text(text[: cut * 40])
        metrics.losses()
    path.write_text(text)
    points = metrics.losses()
    assert metrics.losses() == points
    assert len(points) <= 200
    assert all(loss == 1 / (step + 1) for step, loss in points)
    if count > 1:
        assert points[-1][0] == count - 2  # the last line may still be changed
        assert metrics.accuracy == (count - 2) / 1000
