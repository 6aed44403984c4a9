"""Processes compute items, and end with their parent's interest."""

from __future__ import annotations

import os
import signal
import time

import pytest

from quorate.analyses.experiments.workers import map_unordered
from quorate.core.errors import RunError


def square(number):
    return number**2


def killed(_):
    os.kill(os.getpid(), signal.SIGKILL)


def interrupted(path):
    try:
        path.with_suffix(".began").touch()
        time.sleep(60)
    except KeyboardInterrupt:
        path.touch()


@pytest.mark.slow
def test_map_unordered_pairs_each_item_with_its_result():
    assert dict(map_unordered(square, range(5), 2)) == {number: number**2 for number in range(5)}


def read_variable(name):
    return os.environ.get(name)


def test_processes_have_the_present_environment(monkeypatch):
    for value in ("first", "second"):
        monkeypatch.setenv("HIDDEN_UNITS", value)
        assert list(map_unordered(read_variable, ["HIDDEN_UNITS"], 1)) == [(0, value)]


def test_a_process_that_was_killed_is_an_error():
    with pytest.raises(RunError, match="memory"):
        list(map_unordered(killed, [0], 1))


def test_interrupting_the_parent_interrupts_the_workers(tmp_path, monkeypatch):
    paths = [tmp_path / "one", tmp_path / "two"]

    def stop(connections):
        while not all(path.with_suffix(".began").exists() for path in paths):
            time.sleep(0.01)
        raise KeyboardInterrupt

    monkeypatch.setattr("quorate.analyses.experiments.workers.wait", stop)
    with pytest.raises(KeyboardInterrupt):
        list(map_unordered(interrupted, paths, 2))
    assert all(path.exists() for path in paths)


@pytest.mark.slow
@pytest.mark.processes
def test_an_exception_is_raised_in_the_parent_with_its_traceback():
    with pytest.raises(TypeError, match="unsupported operand") as error:
        list(map_unordered(square, [1, "two"], 1))
    assert "in square" in error.value.__notes__[0]
