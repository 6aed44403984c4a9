from __future__ import annotations

import gc
import sys
import warnings

import pytest

from quorate.core.memory import collecting_less_garbage
from quorate.engines.simulator.event_loop import (
    EventLoop,
    Future,
    collect_unawaited_warnings,
    suspended_at,
    track_origins,
)
from quorate.engines.simulator.network import Network
from tests.tiny import line_of


def call(unawaited):
    """Stand for a node's method: the place of a call is where this is called."""
    return Future("recv", unawaited)


async def inner(future):
    return await future  # inside


async def outer(future):
    return await inner(future)


class Task:
    """Awaits a future, and logs the clock when it is done."""

    def __init__(self, loop, log, future):
        self.loop, self.log, future.waiter = loop, log, self

    def resume(self):
        self.log.append((self.loop.clock, "resumed"))


def test_events_happen_in_the_order_of_time_and_then_of_scheduling():
    loop, log = EventLoop(), []
    for time, name in ((2.0, "c"), (1.0, "a"), (2.0, "d"), (1.0, "b")):
        loop.at(time, lambda name: log.append((loop.clock, name)), name)
    loop.run(Network([], []))
    assert log == [(1.0, "a"), (1.0, "b"), (2.0, "c"), (2.0, "d")]


def test_a_task_resumes_when_its_future_is_done_and_before_the_clock_moves():
    loop, log, future = EventLoop(), [], call({})
    Task(loop, log, future)
    loop.at(1.0, lambda result: loop.complete(future, result), 7)
    loop.at(2.0, lambda _: log.append((loop.clock, "later")))
    loop.run(Network([], []))
    assert log == [(1.0, "resumed"), (2.0, "later")]
    assert (future.done, future.result) == (True, 7)


def test_transfers_end_between_the_events():
    loop, log, network = EventLoop(), [], Network([4.0] * 2, [4.0] * 2)
    for time in (1.0, 5.0):
        loop.at(time, lambda _: log.append(loop.clock))
    network.transfer(0, 1, 12, 0.0, lambda: log.append((loop.clock, "transferred")))
    loop.run(network)
    assert log == [1.0, (3.0, "transferred"), 5.0]


def test_a_suspended_coroutine_is_located_where_its_innermost_one_awaits():
    future = call({})
    coroutine = outer(future)
    assert suspended_at(coroutine) == line_of(outer, "async def")
    assert coroutine.send(None) is future
    assert suspended_at(coroutine) == line_of(inner, "inside")
    EventLoop().complete(future, 7)
    with pytest.raises(StopIteration) as stop:
        coroutine.send(None)
    assert stop.value.value == 7
    assert suspended_at(coroutine) == "its end"


def test_a_future_knows_the_place_of_its_call():
    def here():
        return call({})  # the call

    assert here().place == line_of(here, "# the call")


def test_a_future_is_unawaited_until_it_is_awaited():
    unawaited = {}
    future = call(unawaited)
    assert list(unawaited.values()) == [future]
    coroutine = inner(future)
    coroutine.send(None)
    assert unawaited == {}
    coroutine.close()


def test_a_future_that_is_done_does_not_suspend_and_may_be_awaited_again():
    future = call({})
    EventLoop().complete(future, "x")
    for _ in range(2):
        with pytest.raises(StopIteration, match="x"):
            inner(future).send(None)


def test_an_error_is_raised_where_the_future_is_awaited():
    future = call({})
    EventLoop().fail(future, ValueError("gone"))
    with pytest.raises(ValueError, match="gone"):
        inner(future).send(None)


async def forgotten():
    return 1


def test_settings_of_the_interpreter_are_restored_even_after_an_error():
    before = gc.get_threshold(), sys.get_coroutine_origin_tracking_depth()

    def fails():
        with collect_unawaited_warnings(), collecting_less_garbage():
            assert gc.get_threshold() != before[0]
            assert sys.get_coroutine_origin_tracking_depth() == 2
            track_origins(False)
            raise RuntimeError

    with pytest.raises(RuntimeError):
        fails()
    assert (gc.get_threshold(), sys.get_coroutine_origin_tracking_depth()) == before


def test_objects_that_the_caller_has_frozen_stay_frozen():
    frozen = []
    gc.freeze()
    with collecting_less_garbage():
        pass
    assert not any(each is frozen for each in gc.get_objects())


def test_warnings_of_coroutines_that_were_never_awaited_are_collected_and_others_pass():
    with collect_unawaited_warnings() as found:
        forgotten()
        with pytest.warns(UserWarning, match="something else"):
            warnings.warn("something else", UserWarning, stacklevel=1)
    assert [each.split(" was")[0] for each in found] == ["coroutine 'forgotten'"]
