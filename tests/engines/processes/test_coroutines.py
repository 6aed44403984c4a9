from __future__ import annotations

import threading
from collections import deque

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.errors import RunError
from quorate.engines import PeerError
from quorate.engines.processes.coroutines import (
    CoroutineThreads,
    OrderedCompletion,
    StartedCoroutine,
    Work,
    completed_work,
    drive,
    interleave,
)


def test_a_future_blocks_once_and_keeps_its_result():
    events = []
    work = Work(lambda: events.append("finished") or 7, lambda: events.append("blocked"))
    assert (work.wait(), work.wait()) == (7, 7)
    assert events == ["blocked", "finished"]


def test_a_completed_future_does_not_suspend_the_coroutine():
    async def program():
        return await completed_work(3)

    with pytest.raises(StopIteration) as stop:
        program().send(None)
    assert stop.value.value == 3


def test_drive_blocks_at_each_await():
    events = []

    async def program():
        first = Work(lambda: 1, lambda: events.append("first"))
        second = Work(lambda: 2, lambda: events.append("second"))
        events.append("both started")
        return await second + await first

    assert drive(program()) == 3
    assert events == ["both started", "second", "first"]


def test_a_future_may_be_awaited_after_it_is_complete():
    calls = []
    work = Work(lambda: calls.append(1) or len(calls))
    assert not calls
    assert (work.wait(), work.wait(), len(calls)) == (1, 1, 1)

    async def program():
        return await work, await Work(lambda: "new")

    assert drive(program()) == (1, "new")


def test_a_failed_call_ends_the_program_with_its_error():
    def fails():
        raise PeerError("rank 1 is late")

    async def program():
        await Work(fails)

    with pytest.raises(PeerError, match="rank 1 is late"):
        drive(program())


def test_calls_are_completed_in_the_order_of_their_start():
    done, order = [], OrderedCompletion()
    numbers = [order.add(lambda i=i: done.append(i)) for i in range(4)]
    for number in (numbers[2], numbers[0], numbers[3]):
        order.wait(number)
    assert done == [0, 1, 2, 3]
    assert order._pending == deque()


def test_calls_after_a_failed_one_raise_its_error():
    done, order = [], OrderedCompletion()

    def fails():
        raise RunError("rank 1 has left")

    numbers = [order.add(each) for each in (lambda: done.append(0), fails, lambda: done.append(2))]
    for number in (2, 1, 0, 1, 2):
        if number == 0:
            order.wait(numbers[0])
        else:
            with pytest.raises(RunError, match="rank 1 has left"):
                order.wait(numbers[number])
    assert done == [0]


class Log:
    """Calls that log when they start and when they are complete."""

    def __init__(self):
        self.events = []

    def call(self, name, result=None, error=None):
        self.events.append(f"start {name}")

        def block():
            self.events.append(f"end {name}")
            if error is not None:
                raise error

        return Work(lambda: result, block)


def started(log, name, count):
    """Start a coroutine that makes some calls, one after the other."""

    async def program():
        return [await log.call(f"{name}{number}", number) for number in range(count)]

    return StartedCoroutine(program())


def test_a_started_coroutine_runs_to_its_first_await():
    log = Log()
    coroutine = started(log, "a", 1)
    assert log.events == ["start a0"]
    assert not coroutine.ended
    assert started(log, "b", 0).ended


def test_calls_of_interleaved_coroutines_overlap():
    log = Log()
    assert interleave([started(log, "a", 2), started(log, "b", 1), started(log, "c", 3)]) == [[0, 1], [0], [0, 1, 2]]
    assert log.events == [
        *["start a0", "start b0", "start c0"],
        *["end a0", "start a1", "end b0", "end c0", "start c1"],
        *["end a1", "end c1", "start c2", "end c2"],
    ]


@given(counts=st.lists(st.integers(0, 4), max_size=5))
def test_interleaving_is_deterministic(counts):
    logs = [Log(), Log()]
    for log in logs:
        ends = interleave([started(log, str(place), count) for place, count in enumerate(counts)])
        assert ends == [list(range(count)) for count in counts]
    assert logs[0].events == logs[1].events


def test_an_error_of_a_future_is_raised_in_the_coroutine():
    log = Log()

    async def handles_it():
        try:
            await log.call("lost", error=KeyError("lost"))
        except KeyError:
            return await log.call("again", 5)

    async def does_not():
        await log.call("lost", error=KeyError("lost"))

    assert interleave([StartedCoroutine(handles_it()), started(log, "a", 1)]) == [5, [0]]
    with pytest.raises(KeyError):
        interleave([started(log, "a", 2), StartedCoroutine(does_not())])


def test_computations_are_deferred_and_run_in_order():
    coroutines, done = CoroutineThreads(), []
    first, second, third = (coroutines.defer(lambda name=name: done.append(name)) for name in "abc")
    assert done == []
    second.wait()
    assert done == ["a", "b"]
    coroutines.run_deferred()
    first.wait()
    third.wait()
    assert done == ["a", "b", "c"]


def test_another_coroutine_runs_only_while_one_waits_or_computes():
    coroutines, events = CoroutineThreads(), []
    go = threading.Event()

    def pause():
        with coroutines.release_lock():
            go.wait(10.0)

    async def background():
        events.append("started")
        await Work(lambda: None, pause)
        events.append("resumed")
        return 5

    async def main():
        ended = coroutines.start(background())
        for _ in range(1000):
            assert events == []
        await coroutines.defer(lambda: go.wait(0.05))
        assert events == ["started"]
        go.set()
        assert await ended == 5
        assert events == ["started", "resumed"]

    drive(main())


def test_an_error_of_a_background_coroutine_is_raised_where_it_is_awaited():
    coroutines = CoroutineThreads()

    async def fails():
        raise ValueError("broken")

    ended = coroutines.start(fails())
    with pytest.raises(ValueError, match="broken"):
        ended.wait()
    assert isinstance(coroutines.error, ValueError)
