from __future__ import annotations

import json
import math
from dataclasses import asdict
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch.distributed as dist

from quorate.engines.processes import heartbeats
from quorate.engines.processes.heartbeats import Heartbeat, HeartbeatMonitor, _parse_heartbeat
from tests.commands import until


class FakeStore:
    """The store of a process group, as a dictionary.

    `between` is called between two reads, and may write heartbeats of other ranks.
    """

    def __init__(self):
        self.held = {}
        self.between = lambda store: None

    def set(self, key, value):
        self.held[key] = value

    def check(self, keys):
        return all(key in self.held for key in keys)

    def get(self, key):
        return self.held[key].encode()

    def clone(self):
        return self

    def multi_get(self, keys):
        return [self.get(key) for key in keys]

    def post(self, rank, **changes):
        heartbeat = {"host": f"host{rank}", "step": 5, "calls": 9, "doing": "computing", "failed": None}
        heartbeat |= {"ended": False, "beat": 3, "read_seconds": 0.0, "delay": 0.0, "position": []}
        self.held[f"board/{rank}"] = json.dumps(heartbeat | changes)


class BrokenStore(FakeStore):
    broken = False

    def check(self, keys):
        if self.broken:
            raise RuntimeError("connection reset")
        return super().check(keys)

    def multi_get(self, keys):
        if self.broken:
            raise RuntimeError("connection reset")
        return super().multi_get(keys)


@pytest.fixture
def store():
    return FakeStore()


@pytest.fixture
def monitor(monkeypatch):
    """Makes rank 0's monitor, which does not wait for the others' next heartbeats."""
    made = []

    def make(store, size):
        made.append(HeartbeatMonitor(store, 0, size, "host0", lambda: (5, 9, "waiting in all_reduce")))
        monkeypatch.setattr(heartbeats.time, "sleep", lambda _: store.between(store))
        return made[-1]

    monkeypatch.setattr(heartbeats, "_INTERVAL", 0.01)
    yield make
    for each in made:
        each.close()


def test_a_heartbeat_holds_the_state_of_the_rank(store, monitor):
    mine = monitor(store, 1)
    mine.post(ended=True)
    heartbeat = json.loads(store.held["board/0"])
    assert [heartbeat[key] for key in ("host", "step", "calls", "doing", "failed", "ended")] == [
        *("host0", 5, 9, "waiting in all_reduce", None, True)
    ]
    assert heartbeat["beat"] >= 2
    mine.post(failed="a bad sample")
    assert _parse_heartbeat(store.get("board/0")).failed == "a bad sample"
    mine.close()
    assert json.loads(store.held["board/0"])["ended"]


def test_a_late_rank_is_named(store, monitor):
    store.post(1)
    store.between = lambda store: store.post(1, beat=7, step=6)
    assert monitor(store, 2).diagnose(10) == "rank 1 (host1) is late: it is in step 6, computing"


def test_a_rank_that_waits_in_the_same_call_is_not_late(store, monitor):
    for rank in (1, 2):
        store.post(rank, calls=10)

    def between(store):
        store.post(1, calls=10, beat=4)
        store.post(2, calls=9, beat=4, doing="waiting in recv from rank 1")

    store.between = between
    assert monitor(store, 3).diagnose(10) == "rank 2 (host2) is late: it is in step 5, waiting in recv from rank 1"


def test_a_rank_without_heartbeats_is_named(store, monitor):
    store.post(1, step=17)
    assert monitor(store, 2).diagnose(10) == (
        "rank 1 (host1) has crashed, or is suspended or disconnected: no heartbeat for over 3.5 s;"
        " the last one was from step 17, computing"
    )


def test_a_failed_rank_is_named_without_waiting_for_more_heartbeats(store, monitor):
    store.post(1, failed="rank 1, step 5: a bad sample")
    store.post(2, calls=10)
    store.between = lambda _: pytest.fail("it waited")
    assert monitor(store, 3).diagnose(10) == "rank 1 (host1) failed in step 5: rank 1, step 5: a bad sample"


def test_a_rank_counts_as_failed_when_it_has_closed_its_connections_or_its_heartbeats_end(store, monitor, monkeypatch):
    now = [100.0]
    monkeypatch.setattr(heartbeats.time, "monotonic", lambda: now[0])
    mine, reason = monitor(store, 3), "it failed in step 5: a bad sample"
    for beat in range(8):
        store.post(1, failed="a bad sample", beat=beat)
        store.post(2, beat=beat)
        assert mine.failed_ranks() == {}
        now[0] += 1.0
    store.post(1, failed="a bad sample", beat=9, ended=True)
    assert mine.failed_ranks() == {1: reason}
    store.post(1, failed="a bad sample", beat=10)
    store.post(2, ended=True)
    assert mine.failed_ranks() == {}
    now[0] += 4.0
    assert mine.failed_ranks() == {1: reason}


@pytest.mark.parametrize(("read_seconds", "timeout"), [(0, 3.5), (2, 13.5), (1e9, 33.5), (-9, 3.5), (math.nan, 3.5)])
def test_a_rank_with_a_slow_link_may_be_silent_for_longer(store, monitor, monkeypatch, read_seconds, timeout):
    now = [0.0]
    monkeypatch.setattr(heartbeats.time, "monotonic", lambda: now[0])
    store.post(1, read_seconds=read_seconds)
    mine = monitor(store, 2)
    for now[0] in (0.0, timeout - 0.1):
        assert mine.failed_ranks() == {}
    now[0] = timeout + 0.1
    assert list(mine.failed_ranks()) == [1]


def test_a_heartbeat_says_how_long_a_read_took(store, monitor, monkeypatch):
    now = [0.0]
    monkeypatch.setattr(heartbeats.time, "monotonic", lambda: now[0])
    mine = monitor(store, 1)

    def get_slowly(key):
        now[0] += 2.0
        return FakeStore.get(store, key)

    store.get = get_slowly
    mine.failed_ranks()
    mine.post()
    assert json.loads(store.held["board/0"])["read_seconds"] == 2.0


def test_slow_store_read_does_not_mark_a_peer_as_failed(store, monitor, monkeypatch):
    now = [0.0]
    monkeypatch.setattr(heartbeats.time, "monotonic", lambda: now[0])
    store.post(1)
    mine = monitor(store, 2)

    def get_slowly(key):
        now[0] += 2.0
        return FakeStore.get(store, key)

    store.get = get_slowly
    assert [mine.failed_ranks(), mine.failed_ranks()] == [{}, {}]


def test_an_old_heartbeat_does_not_tell_what_a_rank_waits_for(store, monitor, monkeypatch):
    now = [0.0]
    monkeypatch.setattr(heartbeats.time, "monotonic", lambda: now[0])
    store.post(1, doing="waiting in send", read_seconds=2.0)
    mine = monitor(store, 2)
    assert (mine.failed_ranks(), mine.current_activity(1)) == ({}, "waiting in send")
    now[0] = 4.0
    assert (mine.failed_ranks(), mine.current_activity(1)) == ({}, "")


def test_ranks_that_have_ended_or_never_joined_are_named(store, monitor):
    store.post(1, ended=True)
    assert (
        monitor(store, 3).diagnose(10) == "rank 1 (host1) has ended its program after 9 calls; rank 2 has never joined"
    )


def test_a_rank_that_joins_meanwhile_is_only_late(store, monitor):
    store.between = lambda store: store.post(1, calls=0, step=1)
    assert monitor(store, 2).diagnose(10) == "rank 1 (host1) is late: it is in step 1, computing"


def test_the_network_is_the_cause_if_all_ranks_are_alive(store, monitor):
    store.post(1, calls=10)
    store.between = lambda store: store.post(1, calls=10, beat=4)
    assert (
        monitor(store, 2).diagnose(10) == "all ranks are alive, so the network between them has failed or is too slow"
    )


def test_an_unreachable_store_is_reported(monitor):
    store = BrokenStore()
    mine = monitor(store, 2)
    store.broken = True
    assert mine.diagnose(10) == (
        "the run's key-value store, on rank 0's host or in torchrun's agent, can't be reached any more"
    )


def test_the_heartbeats_of_all_ranks_are_read_in_one_call(monitor):
    store = Mock(wraps=dist.HashStore())
    mine = monitor(store, 50)
    for rank in range(1, 50):
        heartbeat = Heartbeat("host", 5, 9, "computing", "a bad sample" if rank == 7 else None, rank == 7, 3)
        store.set(f"board/{rank}", json.dumps(asdict(heartbeat)))
    mine.close()
    mine.failed_ranks()
    store.reset_mock()
    assert mine.failed_ranks()[7] == "it failed in step 5: a bad sample"
    assert [name for name, *_ in store.method_calls] == ["multi_get"]


UNREADABLE = Heartbeat("unknown", 0, 0, "in an unreadable state", None, False, -1)


@pytest.mark.parametrize(
    "raw",
    [b"", b"\xff\xfe", b"{", b"[]", b"5", b"null", b"{}", b'{"host": 1}', b"[" * 100_000, b'{"step": 1e999}', b"NaN"],
)
def test_an_invalid_heartbeat_is_reported_as_unreadable(raw, store, monitor):
    assert _parse_heartbeat(raw) == UNREADABLE
    store.held["board/1"] = raw.decode("latin1")
    store.get = lambda key: raw if key == "board/1" else FakeStore.get(store, key)
    assert "rank 1 (unknown)" in monitor(store, 2).diagnose(10)


def test_fields_of_a_forged_heartbeat_are_truncated(store):
    store.post(1, host="h" * 500, doing="d" * 500, failed="f" * 5000, step="12", beat=True)
    heartbeat = _parse_heartbeat(store.get("board/1"))
    assert (len(heartbeat.host), len(heartbeat.doing), len(heartbeat.failed), heartbeat.step) == (80, 200, 500, 12)
    store.post(1, step=float("inf"))
    assert _parse_heartbeat(store.get("board/1")) == UNREADABLE


def test_a_lost_rank_is_reported_once_by_one_rank_of_each_machine(store, monkeypatch):
    monkeypatch.setattr(heartbeats, "_INTERVAL", 0.001)
    store.post(1, failed="a bad sample", ended=True)
    reports, second = [], []
    monitors = [
        HeartbeatMonitor(store, rank, 3, "host0", lambda: (5, 9, "computing"), told.append)
        for rank, told in ((0, reports), (2, second))
    ]
    until(lambda: reports)
    for each in monitors:
        each.close()
    assert reports == ["rank 1 (host1) is lost, the run continues without it: it failed in step 5: a bad sample"]
    assert second == []


def test_a_rank_on_a_slow_link_announces_rarer_heartbeats(store, monkeypatch):
    clock = [0.0]
    mine = HeartbeatMonitor(store, 0, 1, "host0", lambda: (5, 9, "computing"))
    mine.close()
    monkeypatch.setattr(heartbeats, "time", SimpleNamespace(monotonic=lambda: clock[0]))
    store.check = lambda keys: clock.insert(0, clock[0] + 0.5)
    mine._time_round_trip()
    assert mine.interval == 1  # as it has announced
    mine._beat_once()
    assert mine.interval == 10
    assert _parse_heartbeat(store.get("board/0")).timeout == 12.5
    store.check = lambda keys: True
    for _ in range(20):
        mine._time_round_trip()
        mine._beat_once()
    assert mine.interval == 1
