from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Iterator

import pytest
from torch.distributed import HashStore

from quorate.engines.elastic.failure_detector import FailureDetector, MembershipView
from quorate.engines.elastic.membership import (
    FAILURE_TIMEOUT,
    HEARTBEAT_INTERVAL,
    Coordinator,
    Epoch,
    Member,
    Membership,
)
from tests.commands import until


def epoch(rank: int, *names: str, number: int = 1) -> Epoch:
    return Epoch(number, 1, tuple(Member(name, "host", 0, 0, "127.0.0.1:0") for name in names), rank)


class Worker:
    """A member, as its failure detector knows it."""

    def __init__(self, store: HashStore, name: str) -> None:
        self.detector, self.progress, self.aborted = FailureDetector(store, name), (0, 0.0), threading.Event()

    def begin(self, of: Epoch, stall_timeout: float = 60.0) -> MembershipView:
        view = MembershipView(of, lambda: self.progress, self.aborted.set, stall_timeout)
        self.detector.begin(view)
        return view


@pytest.fixture
def worker() -> Iterator[Callable[[str], Worker]]:
    store, made = HashStore(), []

    def make(name: str) -> Worker:
        made.append(Worker(store, name))
        return made[-1]

    make.store = store  # type: ignore[attr-defined]
    yield make
    for each in made:
        each.detector.close()


def test_a_failure_ends_the_epoch_and_pending_calls_of_all_members(worker):
    a, b = worker("a"), worker("b")
    views = [a.begin(epoch(0, "a", "b")), b.begin(epoch(1, "a", "b"))]
    b.progress = (3, 1.0)
    a.detector.end_epoch("rank 0 lost its peer")
    until(b.aborted.is_set)
    assert [view.ended for view in views] == ["rank 0 lost its peer"] * 2
    assert views[1].reason_to_leave(3) == "rank 0 lost its peer"


@pytest.mark.integration
def test_a_member_that_computes_is_not_aborted(worker):
    a, b = worker("a"), worker("b")
    a.begin(epoch(0, "a", "b"))
    view = b.begin(epoch(1, "a", "b"))
    a.detector.end_epoch("over")
    until(lambda: view.ended)
    time.sleep(2 * HEARTBEAT_INTERVAL)
    assert not b.aborted.is_set()


@pytest.mark.integration
def test_a_member_that_may_write_the_results_has_more_time(worker):
    a, b = worker("a"), worker("b")
    view = a.begin(epoch(0, "a", "b"))
    view.failure_timeout = 1e3
    b.begin(epoch(1, "a", "b"))
    b.detector.close()
    until(lambda: view.unchanged.get("b", 0) * HEARTBEAT_INTERVAL > FAILURE_TIMEOUT)
    assert view.ended is None
    view.failure_timeout = FAILURE_TIMEOUT
    until(lambda: view.ended)


@pytest.mark.integration
def test_a_member_without_heartbeats_is_named(worker):
    a, b = worker("a"), worker("b")
    view = a.begin(epoch(0, "a", "b"))
    b.begin(epoch(1, "a", "b"))
    time.sleep(3 * HEARTBEAT_INTERVAL)
    assert view.alive() == ["a", "b"]
    b.detector.close()
    until(lambda: view.ended)
    assert view.ended == "no heartbeat from b"
    assert view.alive() == ["a"]
    a.detector.leave()
    time.sleep(FAILURE_TIMEOUT)
    assert view.alive() == ["a"]


@pytest.mark.integration
def test_a_worker_joins_after_a_step_that_all_members_reach(worker):
    a, b, c = worker("a"), worker("b"), worker("c")
    views = [a.begin(epoch(0, "a", "b")), b.begin(epoch(1, "a", "b"))]
    worker.store.set("epoch", epoch(0, "a", "b").key)
    until(lambda: all(view.joining for view in views))
    a.detector.report_step(7)
    time.sleep(3 * HEARTBEAT_INTERVAL)
    assert views[0].last_step is None
    b.progress = (6, 0.0)
    b.detector.report_step(6)
    until(lambda: all(view.last_step == 7 for view in views))
    assert views[1].reason_to_leave(6) is None
    assert views[1].reason_to_leave(7) == "a worker joins after step 7"
    b.progress = (7, 1.0)
    until(b.aborted.is_set)
    assert c.detector.disconnected is False


@pytest.mark.integration
def test_a_member_that_waits_in_a_call_reports_its_step_when_a_worker_joins(worker):
    a, b = worker("a"), worker("b")
    view = a.begin(epoch(0, "a"))
    worker.store.set("epoch", epoch(0, "a").key)
    a.progress = (4, 1.0)
    until(a.aborted.is_set)
    assert view.last_step == 4
    assert not b.detector.disconnected


def test_events_are_numbered_and_the_end_of_the_run_is_reported(worker):
    a, b = worker("a"), worker("b")
    a.begin(epoch(0, "a", "b"))
    b.begin(epoch(1, "a", "b"))
    a.detector.log_event({"stall": 1.0})
    a.detector.finish_run()
    until(lambda: b.detector.finished)
    assert json.loads(worker.store.get("event/1")) == {"stall": 1.0}


@pytest.mark.integration
def test_an_epoch_ends_if_all_members_wait_but_not_while_one_computes(worker):
    a, b = worker("a"), worker("b")
    view = a.begin(epoch(0, "a", "b"), stall_timeout=5.0)
    b.begin(epoch(1, "a", "b"))
    a.progress = (3, 6.0)
    time.sleep(4 * HEARTBEAT_INTERVAL)
    assert view.ended is None
    b.progress = (3, 7.0)
    until(a.aborted.is_set)
    assert view.ended == "all members have waited for one another for 6 s: the network between them has failed"


@pytest.mark.integration
def test_connections_are_tested_again_and_again_if_all_members_wait(worker):
    a, b, tested = worker("a"), worker("b"), []
    view = a.begin(epoch(0, "a", "b"))
    view.test_links = lambda: tested.append(a.progress[1])
    b.begin(epoch(1, "a", "b"))
    b.progress = (3, 50.0)
    for waited in (4.0, 6.0, 11.0, 13.0, 1.0, 6.0):
        a.progress, before = (3, waited), view.polled
        until(lambda before=before: view.polled > before)  # the next poll may have begun before
        before = view.polled
        until(lambda before=before: view.polled > before)
    assert tested == [6.0, 13.0, 6.0]
    assert view.ended is None


class FailingStore(HashStore):
    """A store that stops to reply."""

    failed = False

    def set(self, key: str, value: str) -> None:
        if self.failed:
            raise RuntimeError("connection reset")
        super().set(key, value)


def test_a_store_that_stops_to_reply_ends_the_epoch():
    store = FailingStore()
    lone = Worker(store, "a")
    view = lone.begin(epoch(0, "a"))
    store.failed = True
    until(lone.aborted.is_set)
    assert lone.detector.disconnected
    assert view.ended == "the coordinator can't be reached"


@pytest.mark.integration
def test_a_newcomer_interrupts_the_members_only_when_it_can_join():
    store, ready = HashStore(), threading.Event()
    detector = FailureDetector(store, "new", requests_to_join=ready.is_set)
    try:
        store.set("epoch", "first")
        time.sleep(3 * HEARTBEAT_INTERVAL)
        assert not store.check(["first/newcomer"])
        ready.set()
        until(lambda: store.check(["first/newcomer"]))
        store.set("epoch", "second")
        time.sleep(3 * HEARTBEAT_INTERVAL)
        assert not store.check(["second/newcomer"])  # it was not included, and tries again after a while
        until(lambda: store.check(["second/newcomer"]))
    finally:
        detector.close()


@pytest.mark.integration
@pytest.mark.torchft
def test_the_others_continue_without_a_member_whose_call_does_not_end_when_aborted():
    coordinator = Coordinator("127.0.0.1", minimum=1)
    stuck, other = (Membership(coordinator.address) for _ in range(2))
    detector = FailureDetector(stuck.detector_store, stuck.name, stuck.mark_observed)
    try:
        stuck.mark_observed()
        detector.begin(MembershipView(epoch(0, stuck.name), lambda: (3, 1.0), abort=lambda: None))
        detector.end_epoch("over")
        alone = other.rendezvous(3, 10.0, lambda seconds: None)
        assert [member.name for member in alone.members] == [other.name]
        detector.leave()
        until(lambda: stuck.silence < FAILURE_TIMEOUT)  # it sends heartbeats again
    finally:
        for each in (detector, stuck, other, coordinator):
            each.close()


def test_a_distant_member_may_be_silent_for_longer():
    members = tuple(
        Member(name, "host", 0, 0, "127.0.0.1:0", round_trip=trip)
        for name, trip in zip("abc", (0, 0, 0.25), strict=True)
    )
    view = MembershipView(Epoch(1, 1, members, 0), lambda: (0, 0.0), lambda: None, unchanged={"b": 20, "c": 20})
    assert view.alive() == ["a", "c"]
    view.unchanged["c"] = 60
    assert view.alive() == ["a"]
