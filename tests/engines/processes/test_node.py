from __future__ import annotations

import json
import re
import sys

import pytest
import torch
import torch.distributed as dist
from torch.distributed import HashStore

from quorate.core.errors import RunError
from quorate.core.node import Departed
from quorate.core.torch_internals import count_collectives
from quorate.engines import PeerError
from quorate.engines.processes import node as node_module
from quorate.engines.processes.coroutines import drive
from quorate.engines.processes.launcher import launch
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.process_group import join
from quorate.engines.processes.trace_gathering import gather_trace
from quorate.training.gradient import TaskError
from tests.engines.processes.node_program import EXPERIMENTS
from tests.forked import ranks

SIZE = 4


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    """The results of node_program.py on each of four ranks."""
    folder = tmp_path_factory.mktemp("node_program")
    ranks("tests.engines.processes.node_program", [(rank, SIZE, folder / "store", folder) for rank in range(SIZE)])
    return [json.loads((folder / f"results-{rank}.json").read_text()) for rank in range(SIZE)]


@pytest.mark.processes
@pytest.mark.parametrize("experiment", [each.__name__ for each in EXPERIMENTS])
def test_node_operations_pass_on_real_workers(experiment, results):
    assert [each.get(experiment, "not run") for each in results] == ["passed"] * SIZE


@pytest.mark.processes
def test_the_joined_trace_is_the_same_on_all_ranks(results):
    assert len({each["trace"] for each in results}) == 1
    assert min(json.loads(results[0]["trace"])) > 0


PASSED = {"result": True, "threads": []}


def gather(folder, experiment, size, may_leave=()):
    """Run an experiment of gather_program.py; return each rank's result, None for one that was killed."""
    words = ["-m", "tests.engines.processes.gather_program"]
    launch(
        [
            [sys.executable, *words, str(rank), str(size), str(folder / "store"), str(folder), experiment]
            for rank in range(size)
        ],
        folder,
        may_leave,
    )
    paths = [folder / f"result-{rank}.json" for rank in range(size)]
    found = [json.loads(path.read_text()) if path.exists() else None for path in paths]
    assert all(each["seconds"] < 100 for each in found if each)
    return [each and {key: each[key] for key in ("result", "threads")} for each in found]


@pytest.mark.slow
@pytest.mark.usefixtures("forked_workers")
@pytest.mark.processes
@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("experiment", ["sequential", "overlapping", "of_different_limits"])
def test_ragged_messages_are_gathered(tmp_path, experiment, size):
    assert gather(tmp_path, experiment, size) == [PASSED] * size


@pytest.mark.usefixtures("forked_workers")
@pytest.mark.processes
@pytest.mark.parametrize(
    ("experiment", "error"),
    [
        ("one_message_is_too_long", "rank 1 sent float32[*] with [11] rows, but at most [10] are expected"),
        ("one_message_has_another_dtype", "expected float32[*] from rank 1, but received other shapes or dtypes"),
    ],
)
def test_an_unexpected_message_is_refused_with_rank_and_step(tmp_path, experiment, error):
    results = gather(tmp_path, experiment, 3)
    assert [results[rank]["result"] for rank in (0, 2)] == [
        f"RunError: rank {rank}, step 1: {error}" for rank in (0, 2)
    ]
    assert [each["threads"] for each in results] == [[]] * 3


@pytest.mark.usefixtures("forked_workers")
@pytest.mark.processes
def test_pending_gathers_fail_with_the_name_of_a_failed_peer(tmp_path):
    results = gather(tmp_path, "one_rank_is_killed", 3, may_leave={1})
    assert results[1] is None
    for rank in (0, 2):
        second, first = results[rank]["result"]
        assert second == first
        assert second.startswith(f"PeerError: rank {rank} (")
        assert re.search(r"step 1: all_gather failed (at once|after \d)", second)
        assert "rank 1" in second
        assert "[rank 1 has left: " in second
        assert not second.endswith("too late")
        assert results[rank]["threads"] == []


@pytest.mark.slow
@pytest.mark.usefixtures("forked_workers")
@pytest.mark.processes
@pytest.mark.parametrize(
    ("experiment", "call"), [("a_receiver_is_killed", "send to rank 1"), ("a_sender_is_killed", "recv from rank 1")]
)
def test_a_message_of_which_a_part_has_arrived_fails_with_the_name_of_the_failed_peer(tmp_path, experiment, call):
    found, killed = gather(tmp_path, experiment, 2, may_leave={1})
    assert killed is None
    (error,) = found["result"]
    assert re.match(rf"PeerError: rank 0 \(.*\), step 1: {call} failed .*rank 1 ", error)
    assert not error.endswith("too late")


@pytest.mark.usefixtures("forked_workers")
@pytest.mark.processes
def test_a_gather_fails_at_once_if_a_peers_program_has_ended(tmp_path):
    results = gather(tmp_path, "one_program_has_ended", 2)
    (error,) = results[0]["result"]
    assert re.search(r"all_gather failed (at once|after \d)", error)
    assert "rank 1" in error
    assert "has ended" in error
    assert not error.endswith("too late")


@pytest.mark.usefixtures("forked_workers")
@pytest.mark.processes
def test_an_error_with_pending_gathers_ends_both_ranks(tmp_path):
    """Messages that were sent before arrive; then the connection ends, and with it the threads."""
    results = gather(tmp_path, "one_program_fails_with_pending_gathers", 2)
    assert results[1] == {"result": "a bad sample", "threads": []}
    arrived, error = results[0]["result"]
    assert arrived is True
    assert "a bad sample" in error
    assert results[0]["threads"] == []


@pytest.fixture
def alone(monkeypatch):
    """The node of a process group of one, with heartbeats."""
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", "lo")
    store = join(0, 1, HashStore(), "127.0.0.1", "cpu", 10.0)
    try:
        node = ProcessNode(store=store)
        yield node
        node.close()
    finally:
        dist.destroy_process_group()


def test_a_process_group_may_have_one_worker(alone):
    async def inner():
        return alone.rank

    async def program():
        x = torch.ones(3)
        assert await alone.all_reduce(x) is x
        assert len(await alone.all_gather((x, x))) == 1
        await alone.send(0, (x,))
        await alone.send(0, (x + 1,))
        assert torch.equal((await alone.recv(0, (x,)))[1][0], x)
        assert float((await alone.recv(0, (x,)))[1][0][0]) == 2
        assert await alone.spawn(inner()) == 0
        return await alone.compute(lambda a, b: a + b, 1, 2)

    assert alone.run(program()) == 3
    summary = gather_trace(alone.trace)
    assert summary["workers"][0]["sent_bytes"] == 0
    assert summary["workers"][0]["host"] == alone.host


def test_an_error_in_a_computation_names_rank_and_step(alone):
    def fails():
        raise TaskError("the loss is not finite", "lower it")

    async def program():
        alone.commit(16, 1.0, {}, {})
        await alone.compute(fails)

    with pytest.raises(RunError) as error:
        alone.run(program())
    assert str(error.value) == "rank 0, step 17: the loss is not finite\nhint: lower it"
    assert alone.heartbeats._read_heartbeats()[0].failed == "rank 0, step 17: the loss is not finite"


@pytest.mark.parametrize("rank", [-1, 1, 7])
def test_ranks_that_do_not_exist_are_refused(rank, alone):
    with pytest.raises(RunError) as error:
        alone.send(rank, (torch.zeros(2),))
    assert str(error.value) == f"rank 0 sends to rank {rank}, but there are 1 ranks"
    with pytest.raises(RunError) as error:
        alone.recv(rank, (torch.zeros(2),))
    assert str(error.value) == f"rank 0 receives from rank {rank}, but there are 1 ranks"


def test_a_message_to_oneself_may_be_expected_before_it_is_sent(alone):
    async def program(sends):
        coming = alone.recv(0, (torch.zeros(1),))
        if sends:
            await alone.send(0, (torch.ones(1),))
        return (await coming)[1][0]

    assert float(alone.run(program(True))) == 1
    with pytest.raises(RunError, match="rank 0 waits for a message from itself that it has not sent"):
        alone.run(program(False))


class Broken:
    """The work that torch returns for a call that fails."""

    def wait(self):
        raise RuntimeError("Connection closed by peer\nand a long stack")


@pytest.mark.parametrize("at_once", [True, False])
def test_a_call_that_fails_names_rank_host_step_and_collective(at_once, alone, monkeypatch):
    monkeypatch.setattr("quorate.engines.processes.heartbeats._TIMEOUT", 0.0)
    monkeypatch.setattr(dist, "all_reduce", lambda *_, **__: Broken().wait() if at_once else Broken())
    alone.commit(3, 1.0, {}, {})
    with pytest.raises(PeerError) as error:
        alone.all_reduce(torch.zeros(2)).wait()
    assert str(error.value) == (
        f"rank 0 ({alone.host}), step 4: all_reduce failed at once:"
        " all ranks are alive, so the network between them has failed or is too slow [Connection closed by peer]"
    )


def test_a_peer_that_has_left_because_of_another_one_is_not_blamed(alone, monkeypatch):
    monkeypatch.setattr(alone.heartbeats, "culprits", lambda calls, members: "rank 2 (c) has crashed")

    async def program():
        raise Departed(1, "its program has ended")

    with pytest.raises(PeerError, match=r"^rank 0 \(.*\), step 1: rank 2 \(c\) has crashed$"):
        alone.run(program())


def test_collectives_are_counted(alone):
    before = count_collectives()
    assert count_collectives() == before
    dist.all_reduce(torch.zeros(1))
    assert count_collectives() > before
    assert count_collectives(frozenset([0])) == 0


def test_a_node_keeps_its_queues_and_names_the_rank_when_they_are_aborted(alone, monkeypatch):
    class Queues:
        def __init__(self, *_):
            self.messages = [b"a", b"b", b"c"]
            self.abort = self.close = self.messages.clear

        def receive(self, rank):
            if not self.messages:
                raise RuntimeError("aborted")
            return self.messages.pop(0)

    monkeypatch.setattr("quorate.engines.processes.heartbeats._TIMEOUT", 0.0)
    monkeypatch.setattr(node_module, "PeerQueues", Queues)
    assert [drive(alone._receive_queued(0)), drive(alone._receive_queued(0))] == [b"a", b"b"]
    alone._abort_hops()
    with pytest.raises(PeerError, match="recv from rank 0 failed"):
        drive(alone._receive_queued(0))
