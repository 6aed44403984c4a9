from __future__ import annotations

from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from torch.distributed import HashStore

from quorate.core.errors import QuorateError, RunError
from quorate.engines import NullRecorder, PeerError
from quorate.engines.elastic.failure_detector import MembershipView
from quorate.engines.elastic.membership import Epoch, Member
from quorate.engines.elastic.node import (
    CommittedState,
    ElasticNode,
    EpochEnded,
    StateVersion,
    nothing_committed,
    remap_trace,
)
from quorate.engines.processes import packing
from quorate.engines.trace import Trace


class Alone:
    """Membership, failure detector and data of a lone worker."""

    last_batch: int | None = None
    ended: str | None = None

    def require_lease(self) -> None: ...

    def end_epoch(self, reason: str) -> None:
        self.ended = reason

    def report_step(self, step: int) -> None:
        self.step = step

    def samples_used(self, step: int) -> int:
        return 8 * step


@pytest.fixture
def alone(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    dist.init_process_group("gloo", store=HashStore(), rank=0, world_size=1)
    yield Alone()
    dist.destroy_process_group()


def node_of(alone: Alone, committed: CommittedState) -> tuple[ElasticNode, MembershipView]:
    view = MembershipView(Epoch(4, 9, (Member("a", "host", 0, 0, "127.0.0.1:0"),), 0), lambda: (0, 0.0), lambda: None)
    node = ElasticNode(alone, alone, view, committed, alone, Trace(1))  # type: ignore[arg-type]
    node.begin(committed, NullRecorder(), lambda step: None)
    return node, view


def test_messages_may_take_longer_than_the_initialisation_of_the_process_group(alone, monkeypatch):
    """Else no worker could join a run whose state takes longer to send."""
    waited = []

    class Pending:
        def wait(self, *timeout: timedelta) -> None:
            waited.append(timeout)

    monkeypatch.setattr(packing.dist, "isend", lambda *given, **named: Pending())
    monkeypatch.setattr(packing.dist, "irecv", lambda *given, **named: Pending())
    node, _ = node_of(alone, nothing_committed())
    node.size, node.trace = 2, Trace(2)
    node._init_communication(node, range(2))
    node.send(1, (torch.ones(3),)).wait()
    with pytest.raises(QuorateError, match="received another message"):
        node.recv(1, (torch.ones(3),)).wait()
    assert waited == [(timedelta(seconds=300),)] * 3


def test_a_committed_state_is_copied_and_restored(alone):
    committed = nothing_committed()
    node, _ = node_of(alone, committed)
    step, shared, own = node.restore({"parameters": torch.zeros(2)}, {})
    assert step == 0
    shared["parameters"].add_(1)
    node.commit(1, 0.5, shared, own)
    memory = committed.shared["parameters"].data_ptr()
    shared["parameters"].add_(1)
    assert committed.shared["parameters"].tolist() == [1, 1]
    assert (committed.version, committed.position) == (StateVersion(4, 9, 1), 8)
    node.commit(2, 0.5, shared, own)
    assert committed.shared["parameters"].tolist() == [2, 2]
    assert committed.shared["parameters"].data_ptr() == memory
    again = node_of(alone, committed)[0].restore({"parameters": torch.zeros(2)}, {})
    assert (again[0], again[1]["parameters"].tolist()) == (2, [2, 2])
    assert again[1]["parameters"].data_ptr() != memory


def test_a_state_that_does_not_fit_is_refused(alone):
    node, _ = node_of(alone, CommittedState(StateVersion(1, 1, 5), 0, {"parameters": torch.zeros(3)}, {}))
    with pytest.raises(RunError, match="the state of step 5 does not fit the recipe: `parameters` differs"):
        node.restore({"parameters": torch.zeros(2)}, {})


def test_calls_and_commits_fail_when_the_epoch_has_ended(alone):
    node, view = node_of(alone, nothing_committed())
    assert node.all_reduce(torch.ones(2)).wait().tolist() == [1, 1]
    view.ended = "rank 1 has failed"
    with pytest.raises(EpochEnded, match="rank 1 has failed"):
        node.all_reduce(torch.ones(2))
    with pytest.raises(EpochEnded, match="rank 1 has failed"):
        node.commit(1, 0.0, {}, {})
    assert issubclass(EpochEnded, PeerError)
    assert node.committed.version.step == 1


def test_a_failed_call_ends_the_epoch(alone):
    node, _ = node_of(alone, nothing_committed())

    def fail() -> None:
        raise RuntimeError("connection closed\nby peer")

    with pytest.raises(
        EpochEnded, match=r"rank 0 \(.*\), step 1: a broadcast failed (at once|after .*) \[connection closed\]"
    ):
        node.collective("a broadcast", fail)
    assert "a broadcast failed" in alone.ended
    assert node.wait_state() == (0, 0.0)


def test_members_leave_the_epoch_after_the_step_that_all_reach_so_that_a_worker_can_join(alone):
    node, view = node_of(alone, nothing_committed())
    view.joining, view.last_step = True, 2
    node.commit(1, 0.0, {}, {})
    assert alone.step == 1
    with pytest.raises(EpochEnded, match="a worker joins after step 2"):
        node.commit(2, 0.0, {}, {})


def test_a_program_that_loads_several_batches_per_step_is_refused(alone):
    node, _ = node_of(alone, nothing_committed())
    alone.last_batch = 7
    with pytest.raises(RunError, match="step 2: the program has loaded the batch of step 7"):
        node.commit(2, 0.0, {}, {})


def epoch(rank: int, *names: str) -> Epoch:
    return Epoch(1, 1, tuple(Member(name, "host", 0, 0, "127.0.0.1:0") for name in names), rank)


def test_a_workers_trace_is_mapped_to_its_new_rank():
    trace = Trace(3)
    trace.busy(1, "computing", 0.0, 2.0)
    trace.record_send(1, 0, 100, 2.0, 3.0)
    trace.record_send(1, 2, 10, 3.0, 4.0)
    trace.end(1, 5.0)
    after = remap_trace(trace, epoch(1, "a", "b", "c"), epoch(0, "b", "c", "d"))
    assert after.size == 3
    assert after.sent_bytes == [110, 0, 0]
    assert after.computing_seconds == [2.0, 0.0, 0.0]
    assert after.links == {(0, 1): [10, 1]}
    assert after.intervals == [(0, "computing", 0.0, 2.0)]
    assert after.seconds == 5.0
    assert trace.sent_bytes == [0, 110, 0]
