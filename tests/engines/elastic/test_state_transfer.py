from __future__ import annotations

import pickle
import re
import threading
from collections import deque
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import save

from quorate.core.errors import RunError
from quorate.engines.elastic.node import CommittedState, StateVersion, nothing_committed
from quorate.engines.elastic.state_transfer import synchronize_state, unpack_state
from quorate.engines.processes.coroutines import completed_work


class Group:
    """Nodes in threads, with queues between them."""

    def __init__(self, committed: list[CommittedState]) -> None:
        self.size, self.barrier = len(committed), threading.Barrier(len(committed))
        self.rows: dict[int, torch.Tensor] = {}
        self.queues = {(a, b): deque() for a in range(self.size) for b in range(self.size)}
        self.nodes = [Node(self, rank, each) for rank, each in enumerate(committed)]

    def run(self, max_bytes: int = 1 << 20) -> list[CommittedState | Exception]:
        results: dict[int, CommittedState | Exception] = {}

        def one(node: Node) -> None:
            try:
                results[node.rank] = synchronize_state(node, max_bytes)  # type: ignore[arg-type]
            except RunError as error:
                results[node.rank] = error

        threads = [threading.Thread(target=one, args=(node,)) for node in self.nodes]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(20)
        return [results[rank] for rank in range(self.size)]


class Node(SimpleNamespace):
    def __init__(self, group: Group, rank: int, committed: CommittedState) -> None:
        super().__init__(group=group, rank=rank, size=group.size, committed=committed, clock=float(rank))

    def now(self):
        return self.clock

    def set_clock(self, seconds):
        self.clock = seconds

    def all_gather(self, message):
        self.group.rows[self.rank] = message[0]
        self.group.barrier.wait(20)
        return completed_work([(self.group.rows[rank],) for rank in range(self.size)])

    def send(self, dst, message):
        self.group.queues[self.rank, dst].append(message)
        return completed_work(None)

    def recv(self, src, like):
        queue = self.group.queues[src, self.rank]
        while not queue:
            pass
        message = queue.popleft()
        assert [each.dtype for each in message] == [each.dtype for each in like]
        return completed_work((src, message))


def state_of(number: int, stamp: int, step: int, value: float) -> CommittedState:
    shared = {"parameters": torch.full((3,), value), "optimizer": {"momentum": torch.full((3,), -value)}}
    return CommittedState(
        StateVersion(number, stamp, step), 10 * step, shared, {"exchange": {"residual": torch.tensor([value])}}
    )


def test_members_that_are_behind_get_the_newest_state():
    group = Group([state_of(2, 5, 7, 1.0), nothing_committed(), state_of(2, 5, 6, 2.0), state_of(2, 5, 7, 1.0)])
    for behind, held in zip([False, True, True, False], group.run(), strict=True):
        assert isinstance(held, CommittedState)
        assert (held.version, held.position) == (StateVersion(2, 5, 7), 70)
        assert held.shared["parameters"].tolist() == [1.0] * 3
        assert held.shared["optimizer"]["momentum"].tolist() == [-1.0] * 3
        # A residual remains with its owner, or it would be applied twice.
        assert held.own["exchange"]["residual"].tolist() == [0.0 if behind else 1.0]
    assert [node.clock for node in group.nodes] == [3.0] * 4


def test_a_state_of_a_later_epoch_is_newer_than_one_of_more_steps():
    kept, dropped = state_of(3, 9, 7, 1.0), state_of(2, 5, 8, 2.0)
    for held in Group([dropped, kept]).run():
        assert held.version == StateVersion(3, 9, 7)
        assert held.shared["parameters"].tolist() == [1.0] * 3


def test_no_state_is_sent_before_the_first_step():
    held = [nothing_committed(), nothing_committed()]
    assert [a is b for a, b in zip(Group(held).run(), held, strict=True)] == [True, True]


def test_a_state_that_is_too_large_is_refused():
    _, error = Group([state_of(1, 1, 1, 1.0), nothing_committed()]).run(max_bytes=50)
    assert re.search("rank 0 announces a state of [0-9]+ bytes, which should be 1 to 50", str(error))


def test_a_negative_number_of_steps_is_refused():
    errors = Group([state_of(1, 1, 1, 1.0), CommittedState(StateVersion(5, 5, -1), 0, {}, {})]).run()
    assert "a member reports an invalid state: -1 steps" in str(errors[0])


@pytest.mark.parametrize(
    "sent",
    [b"", b"nonsense", pickle.dumps({"shared": 1}), save({"shared": torch.zeros(1), "shared.a": torch.zeros(1)})],
)
def test_an_invalid_state_is_refused(sent):
    packed = torch.frombuffer(bytearray(sent), dtype=torch.uint8) if sent else torch.empty(0, dtype=torch.uint8)
    with pytest.raises(RunError, match="rank 3 sent an invalid state"):
        unpack_state(packed, 3)
