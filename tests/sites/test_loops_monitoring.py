"""The Prometheus metrics and the health of a server of own loops."""

import pytest

from quorate.engines.grpc.control_plane import ClientStatus, Status
from quorate.engines.grpc.training_status import TrainingStatus
from quorate.sites import loops_monitoring
from quorate.sites.loops_monitoring import watch_loops
from tests.loops.federation.server.stand_ins import Clock


def test_a_halted_run_reports_its_last_measurements():
    workers = tuple(
        ClientStatus(age, state, state, 1.0, 2, 3, 4, 0, training=TrainingStatus(5, age=age))
        for age, state in enumerate(["asked", "sending", "away"])
    )
    training = TrainingStatus(40, 90, 0.0, 0.25, {"loss": 1.5}, {"loss": 38}, age=7.0)
    watched = watch_loops(lambda: Status("run", "running", 3, None, 200.0, 60.0, None, workers, training=training))
    found = {each.name: each.values for each in watched.metrics()}

    assert [found[name][""] for name in ("workers", "steps_per_second", "age_seconds", "seconds_left")] == [2, 0, 7, 60]
    assert found["worker_age_seconds"] == {"asked": 0, "sending": 1, "away": 2}
    assert found["logged_step"] == {"loss": 38}


@pytest.mark.parametrize(
    ("state", "uptime", "age", "problem"),
    [
        ("away", 5, 9000, ""),  # a restarted server
        ("away", 599, None, ""),
        ("asked", 5, 9000, ""),
        ("away", 20, 10, "no worker is connected"),
        ("away", 600, None, "no worker is connected"),
        ("asked", 20, 10, "no round ends: the workers are too few, or they pause"),
        ("stalled", 5, 5, "no connected worker makes steps"),
    ],
)
def test_a_server_is_unhealthy_while_its_run_halts_unless_it_has_just_started(monkeypatch, state, uptime, age, problem):
    clock = Clock(monkeypatch, loops_monitoring)
    workers = (ClientStatus(0, "anna", state, 1.0, 2, 3, 4, 0),)
    training = TrainingStatus(40, 90, 0.0, age=age)
    watched = watch_loops(lambda: Status("run", "running", 3, None, 200.0, 60.0, None, workers, training=training))
    clock.now += uptime
    assert watched.problem() == problem
