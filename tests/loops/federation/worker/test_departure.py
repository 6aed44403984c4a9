from __future__ import annotations

import errno
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import load_file

from quorate.core.errors import RunError
from quorate.engines.processes.coroutines import drive
from quorate.loops.federation.setup import Settings
from quorate.loops.federation.worker import departure
from quorate.loops.federation.worker.preemption import Preempted
from quorate.programs.rounds.messages import Report
from tests.loops.federation.worker.stand_ins import Link, Rounds, Signal, make_state

FILE = "quorate-ab-step-12.safetensors"


class Worker:
    def __init__(self, masks=False, values=(), **state):
        self.rounds = Rounds(make_state(step=12, **state))
        self.rounds.step = 14
        self.rounds.common = {"weight": torch.tensor([1.0, 2.0])}
        self.link = Link()
        self.signal = Signal()
        self.warnings = []
        self.report = Report(steps=1, seconds=1, waited=0, values=dict(values))
        self.reports = SimpleNamespace(take=lambda has_ended: self.report if has_ended else None)
        setup = SimpleNamespace(settings=Settings(secure_aggregation=masks), make_state_dict=dict)
        self.departure = departure.Departure(
            self.rounds, self.link, setup, self.reports, self.signal, self.warnings.append
        )

    def stops_waiting(self, seconds, is_fatal=False):
        self.signal.arrive(is_fatal, seconds)
        try:
            self.link.interrupt()
        except Preempted:
            return True
        return False


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_a_worker_without_the_runs_model_stops_at_once_and_says_no_farewell():
    worker = Worker(training=0)
    assert [worker.stops_waiting(each) for each in (None, 0.0)] == [False, True]
    worker.departure.close()
    assert not worker.rounds.farewells


def test_a_wait_ends_ten_seconds_after_a_signal_that_is_fatal_or_finds_no_server():
    worker = Worker()
    assert [worker.stops_waiting(each, is_fatal=True) for each in (10, 10.1)] == [False, True]
    assert not worker.stops_waiting(60)
    worker.link.is_connected = False
    assert [worker.stops_waiting(each) for each in (10, 10.1)] == [False, True]


def test_handing_in_gets_at_least_two_seconds():
    worker = Worker()
    worker.rounds.on_exchange = Mock(side_effect=Preempted)
    drive(worker.departure.hand_in())
    assert worker.rounds.endings == ["leave"]
    worker.link.time += 2
    assert not worker.stops_waiting(15, is_fatal=True)
    worker.link.time += 0.1
    assert [worker.stops_waiting(each) for each in (9, 15)] == [False, True]


@pytest.mark.parametrize(
    ("signal_age", "masks", "is_last", "seconds"),
    [
        (None, False, True, 10),
        (None, True, False, 10),
        (None, True, True, 70),
        (0, True, True, 14),
        (3, False, False, 11),
        (13, False, False, 2),
    ],
)
def test_the_wait_for_the_servers_answer_is_limited(signal_age, masks, is_last, seconds):
    worker = Worker(masks, is_last=is_last)
    worker.signal.seconds = signal_age
    worker.link.is_released = False
    began = worker.link.time
    worker.departure.close()
    assert (worker.link.time - began, worker.warnings) == (seconds, [])


@pytest.mark.parametrize(
    ("is_released", "is_last", "saves", "warns"), [(True, False, 0, 0), (False, False, 1, 0), (False, True, 0, 1)]
)
def test_an_unanswered_farewell_saves_the_model_or_names_the_lost_values(folder, is_released, is_last, saves, warns):
    worker = Worker(values={"val": 1.0}, version=3, is_last=is_last)
    worker.link.is_released = is_released
    worker.departure.close()
    assert (worker.rounds.stays, worker.rounds.farewells) == (True, [worker.report])
    assert (folder / FILE).exists() == len(worker.link.lines) == saves
    assert sum("`val`" in each for each in worker.warnings) == warns


def test_a_failing_farewell_does_not_hide_the_scripts_error():
    worker = Worker(is_last=True)
    worker.reports.take = Mock(side_effect=RuntimeError)
    worker.rounds.say_farewell = Mock(side_effect=RunError("refused"))
    worker.link.is_released = False
    worker.departure.close()
    worker.rounds.say_farewell.assert_called_once_with(None)


def test_an_error_names_the_saved_model_and_no_farewell_follows(folder):
    worker = Worker(version=3)
    error = worker.departure.add_rescue(RunError("lost", "wait"))
    assert (error.problem, error.hint[:6]) == ("lost", "wait. ")
    assert error.hint.endswith(str(folder / FILE))
    assert load_file(FILE)["weight"].tolist() == [1, 2]
    worker.departure.close()
    assert not worker.rounds.farewells


def test_an_untrained_model_is_not_saved(folder):
    error = RunError("lost")
    for worker in (Worker(version=0), Worker(version=3, training=0)):
        assert worker.departure.add_rescue(error) is error


def test_a_temporary_folder_replaces_a_read_only_one(folder, monkeypatch):
    failure = OSError(errno.EROFS, "read-only")
    monkeypatch.setattr(departure, "write_tensors", Mock(side_effect=[failure, None, failure, failure]))
    monkeypatch.setattr(departure.tempfile, "mkdtemp", lambda: "spare")
    for end in (f"spare/{FILE}", "could not save the run's model: read-only"):
        assert Worker(version=3).departure.add_rescue(RunError("lost")).hint.endswith(end)
