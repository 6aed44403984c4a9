from __future__ import annotations

import pytest

from quorate.loops.log import RECEIVERS
from quorate.loops.script import search
from quorate.loops.step import watched
from quorate.training.optimizer_trial import Behaviour
from tests.loops.federation.worker.stand_ins import Process


@pytest.fixture
def heap(monkeypatch):
    """Return the list of the objects that a search of the heap finds."""
    objects = []
    monkeypatch.setattr(search, "_list_instances", lambda base: [each for each in objects if isinstance(each, base)])
    return objects


@pytest.fixture
def make_process(monkeypatch, heap):
    """Return a function that makes a `Process`, whose loop is closed after the test."""
    processes = []

    def make(**welcome):
        processes.append(Process(monkeypatch, **welcome))
        return processes[-1]

    monkeypatch.setattr(watched, "try_optimizer", lambda _: Behaviour())  # the trial would take most of the time
    receivers = RECEIVERS.copy()
    RECEIVERS.clear()
    yield make
    for each in reversed(processes):
        each.cleanup.close()
    RECEIVERS[:] = receivers
