"""Run by four processes for test_node.py: calls of a node on real workers.

Each function is one experiment on the default group; `python -m tests.engines.processes.node_program RANK SIZE STORE
OUT` runs them all, and writes their results by name.
"""

from __future__ import annotations

import json
import random
import sys
import time
import traceback
from collections.abc import Callable
from math import inf
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch.distributed import FileStore

from quorate.core.errors import RunError
from quorate.core.messages import Ragged
from quorate.engines import NullRecorder
from quorate.engines.processes.coroutines import Work, drive
from quorate.engines.processes.gpus import destroy_process_group
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.process_group import join
from quorate.engines.processes.trace_gathering import gather_trace
from quorate.engines.simulator.collectives import ring_sum
from quorate.exchange.exchange import Exchange
from quorate.programs.parameter_server import parameter_server
from quorate.programs.sparse_server import sparse_server
from quorate.training.optimizer import Optimizer
from tests.tasks.embeddings.tables import in_a_plain_loop, table_training
from tests.tiny import training

SIZES, DTYPES = (2, 3, 4), (torch.float32, torch.float64, torch.bfloat16)
SUMS = [(length, dtype) for length in (1, 7, 1000, 100_001) for dtype in DTYPES]
SUMS += [(1_500_000, torch.float64)]  # more than one of gloo's largest segments for each of four ranks


def drawn(rank: int, length: int, dtype: torch.dtype) -> torch.Tensor:
    """Return what a rank adds: numbers of very different sizes, so that the order of the additions matters."""
    generator = torch.Generator().manual_seed(1000 * length + rank)
    size = torch.randint(-6, 7, (length,), generator=generator)
    return (torch.randn(length, generator=generator) * 2.0**size).to(dtype)


def sums_in_the_order_of_the_ring(node: ProcessNode) -> None:
    for size in SIZES:
        group = dist.new_group(list(range(size)))
        if node.rank >= size:
            continue
        for length, dtype in SUMS:
            real = drawn(node.rank, length, dtype)
            dist.all_reduce(real, group=group)
            ours = ring_sum([drawn(rank, length, dtype) for rank in range(size)])
            assert torch.equal(real, ours), f"{size} ranks, {length} entries, {dtype}"
    dist.barrier()


def receives_from_any_rank(node: ProcessNode) -> None:
    like = (torch.zeros(3),)

    async def program() -> None:
        if node.rank:
            for turn in range(2):
                await node.send(0, (torch.full((3,), 10.0 * node.rank + turn),))
            return
        received: dict[int, list[float]] = {}
        for _ in range(2 * (node.size - 1)):
            src, (tensor,) = await node.recv(None, like)
            received.setdefault(src, []).append(float(tensor[0]))
        assert received == {rank: [10.0 * rank, 10.0 * rank + 1] for rank in range(1, node.size)}

    drive(program())
    dist.barrier()


def gathers_messages_of_several_tensors(node: ProcessNode) -> None:
    rank = node.rank

    def message(rank: int) -> tuple[torch.Tensor, ...]:
        values = torch.arange(6, dtype=torch.float64).reshape(2, 3) + rank
        return values, torch.tensor([rank], dtype=torch.int32), values.bfloat16().t(), torch.tensor(rank % 2 == 0)

    async def program() -> None:
        gathered = await node.all_gather(message(rank))
        assert len(gathered) == node.size
        for src, received in enumerate(gathered):
            for one, other in zip(received, message(src), strict=True):
                assert one.dtype == other.dtype
                assert torch.equal(one, other)

    drive(program())


def has_random_streams_that_no_two_ranks_share(node: ProcessNode) -> None:
    async def program() -> None:
        gathered = await node.all_gather((torch.tensor([node.secret().seed, node.secret().seed]),))
        assert len({int(seed) for (seeds,) in gathered for seed in seeds}) == 2 * node.size

    drive(program())


def sends_messages_of_several_tensors_in_their_order(node: ProcessNode) -> None:
    like = (torch.zeros(2, dtype=torch.int64), torch.zeros(3, dtype=torch.float16))

    async def program() -> None:
        after, before = (node.rank + 1) % node.size, (node.rank - 1) % node.size
        sent = [node.send(after, (like[0] + turn, like[1] + node.rank)) for turn in range(3)]
        coming = [node.recv(before, like) for _ in range(3)]
        for turn, every in enumerate(coming):
            src, (counts, values) = await every
            assert (src, int(counts[0]), float(values[2])) == (before, turn, before)
        for done in sent:
            await done

    drive(program())


def delivers_what_it_does_not_await(node: ProcessNode) -> None:
    large = (torch.arange(300_000.0),)
    for tag in (0, 0, 1, 1):  # the ranks send to the next one; the receives come too late for gloo to send at once
        node.send((node.rank + 1) % node.size, large, tag)
    time.sleep(0.05)
    for tag in (0, 0, 1, 1):
        assert torch.equal(node.recv((node.rank - 1) % node.size, large, tag).wait()[1][0], large[0])


def overlaps_spawned_coroutines(node: ProcessNode) -> None:
    events: list[str] = []

    async def sums(name: str, value: float) -> float:
        events.append(f"{name} started")
        total = await node.all_reduce(torch.tensor([value]))
        events.append(f"{name} resumed")
        return float((await node.all_reduce(total))[0])

    async def program() -> None:
        one, other = node.spawn(sums("one", 1.0)), node.spawn(sums("other", 2.0))
        assert isinstance(one, Work)
        assert events == ["one started", "other started"]
        assert await other == 2.0 * node.size**2
        assert await one == 1.0 * node.size**2

    drive(program())


def counts_what_it_sends(node: ProcessNode) -> None:
    before, messages = node.trace.sent_bytes[node.rank], node.trace.sent_messages[node.rank]

    async def program() -> None:
        await node.all_reduce(torch.zeros(1000))
        await node.all_gather((torch.zeros(10), torch.zeros(10, dtype=torch.int64)))
        if node.rank == 0:
            await node.send(1, (torch.zeros(5),))
        if node.rank == 1:
            await node.recv(0, (torch.zeros(5),))

    drive(program())
    others = node.size - 1
    sent = 2 * others * 4000 // node.size + others * 120 + 20 * (node.rank == 0)
    assert node.trace.sent_bytes[node.rank] - before == sent
    assert node.trace.sent_messages[node.rank] - messages == 3 * others + (node.rank == 0)


def serves_requests_in_the_background(node: ProcessNode) -> None:
    """Every rank sends requests to all over connections of two workers, and replies to theirs meanwhile."""
    like, request, reply = (torch.zeros(3), torch.zeros(1, dtype=torch.int64)), 21, 22
    others = [rank for rank in range(node.size) if rank != node.rank]
    served: list[int] = []

    async def serve() -> None:
        for _ in range(2 * node.size):
            src, (values, turn) = await node.recv(None, like, request)
            served.append(src)
            await node.send(src, (values * 2, turn + 1), reply)

    async def program() -> None:
        serving = node.background(serve())
        for turn in range(2):
            for rank in [*others, node.rank]:
                await node.send(rank, (torch.full((3,), float(node.rank)), torch.tensor([turn])), request)
                assert await node.compute(lambda: 1) == 1
            for rank in [*others, node.rank]:
                src, (values, count) = await node.recv(rank, like, reply)
                assert (src, float(values[1]), int(count)) == (rank, 2.0 * node.rank, turn + 1)
        await serving
        assert sorted(served) == sorted(2 * list(range(node.size)))

    drive(program())
    dist.barrier()


def sends_any_number_of_rows(node: ProcessNode) -> None:
    """Lengths that grow and shrink, so that receives are posted in other sizes, or not at all."""
    like = Ragged((torch.zeros(0, 17), torch.zeros(0, dtype=torch.int64), torch.zeros(0, dtype=torch.uint8)))
    lengths = [0, 1, 3, 1000, 2000, 1999, 70_000, 5, 0, 40_000, 40_001, 7]
    after, before = (node.rank + 1) % node.size, (node.rank - 1) % node.size

    def message(src: int, length: int) -> Ragged:
        rows = torch.arange(17.0 * length).reshape(length, 17) + src
        return Ragged((rows, torch.arange(2 * length) - src, torch.full((1000,), src, dtype=torch.uint8)))

    async def program() -> None:
        for at_once in (1, 3):
            for first in range(0, len(lengths), at_once):
                turns = lengths[first : first + at_once]
                sent = [node.send(after, message(node.rank, length), 31) for length in turns]
                for length in turns:
                    src, received = await node.recv(before, like, 31)
                    assert src == before
                    for one, other in zip(received, message(before, length), strict=True):
                        assert one.dtype == other.dtype
                        assert torch.equal(one, other)
                for every in sent:
                    await every

    drive(program())
    dist.barrier()


def refuses_a_ragged_message_without_a_tag(node: ProcessNode) -> None:
    for call in (node.send, node.recv):
        with pytest.raises(RunError, match="a ragged message needs a tag of 1 or more"):
            call(0, Ragged((torch.zeros(3),)))


def stays_within_the_bound_of_staleness(node: ProcessNode) -> None:
    """Computations take random times."""
    for staleness in (0.0, 1.0, 3.0, inf):
        recorder = _StalenessRecorder()
        node._recorder = recorder
        made = training(size=node.size)
        pause = random.Random(node.rank)

        def slow(*given: object, take: object = made.gradient, pause: random.Random = pause) -> object:
            time.sleep(pause.choice([0.0, 0.001, 0.02]))
            return take(*given)  # type: ignore[operator]

        made.gradient = slow  # type: ignore[assignment]
        sgd = Optimizer("sgd", {"lr": 0.1})
        program = parameter_server(
            node, made, Exchange(), optimizer=sgd, steps=12, batch=4, servers=2, staleness=staleness, barrier=6
        )
        drive(program)
        assert recorder.staleness.keys() == set(range(1, 13))
        assert max(recorder.staleness.values()) <= staleness
        assert recorder.staleness[6] == recorder.staleness[12] == 0
        dist.barrier()
    node._recorder = NullRecorder()


def trains_a_table_within_the_bound_of_staleness(node: ProcessNode) -> None:
    """Computations take random times; servers train as well, or not."""
    for staleness, colocated in ((0.0, True), (2.0, True), (2.0, False), (inf, True)):
        recorder = _StalenessRecorder()
        node._recorder = recorder
        made = table_training(size=node.size if colocated else node.size - 2)
        pause = random.Random(node.rank)

        def slow(*given: object, take: object = made.gradient, pause: random.Random = pause) -> object:
            time.sleep(pause.choice([0.0, 0.001, 0.02]))
            return take(*given)  # type: ignore[operator]

        made.gradient = slow
        sgd = Optimizer("sgd", {"lr": 0.1})
        chosen = {"steps": 12, "batch": 4, "servers": 2, "colocated": colocated, "staleness": staleness, "barrier": 6}
        held = drive(sparse_server(node, made, Exchange(), optimizer=sgd, **chosen))  # type: ignore[arg-type]
        assert (len(held.ids) > 0) == (node.rank == 0)
        if node.rank < made.size:
            assert recorder.staleness.keys() == set(range(1, 13))
            assert max(recorder.staleness.values()) <= staleness
            assert recorder.staleness[6] == recorder.staleness[12] == 0
        if staleness == 0 and node.rank == 0:
            table = in_a_plain_loop(made, torch.optim.SGD, 12, 4, lr=0.1)
            torch.testing.assert_close(held.rows, table[held.ids], rtol=1e-10, atol=1e-12)
        dist.barrier()
    node._recorder = NullRecorder()


class _StalenessRecorder(NullRecorder):
    """Records the staleness that a program reports; every sixth step is a checkpoint, and a barrier."""

    def __init__(self) -> None:
        self.staleness: dict[int, float] = {}

    def should_checkpoint(self, step: int) -> bool:
        return step % 6 == 0

    def commit(self, rank: int, step: int, *rest: object) -> None:
        if rest[-1] is not None:
            self.staleness[step] = rest[-1]["staleness"]  # type: ignore[index]


EXPERIMENTS: tuple[Callable[[ProcessNode], None], ...] = (
    sums_in_the_order_of_the_ring,
    receives_from_any_rank,
    gathers_messages_of_several_tensors,
    has_random_streams_that_no_two_ranks_share,
    sends_messages_of_several_tensors_in_their_order,
    delivers_what_it_does_not_await,
    overlaps_spawned_coroutines,
    counts_what_it_sends,
    serves_requests_in_the_background,
    sends_any_number_of_rows,
    refuses_a_ragged_message_without_a_tag,
    stays_within_the_bound_of_staleness,
    trains_a_table_within_the_bound_of_staleness,
)


def main(rank: int, size: int, store: str, out: Path) -> None:
    """Run all experiments; end after a failed one, so that calls of the other ranks fail at once."""
    torch.set_num_threads(1)
    heartbeats = join(rank, size, FileStore(store, size), "127.0.0.1", "cpu", 200.0)
    results = {}
    try:
        node = ProcessNode(store=heartbeats)
        for experiment in EXPERIMENTS:
            try:
                experiment(node)
                results[experiment.__name__] = "passed"
            except Exception:
                results[experiment.__name__] = traceback.format_exc()
                break
        else:
            summary = gather_trace(node.trace)
            results["trace"] = json.dumps([worker["sent_bytes"] for worker in summary["workers"]])
            node.close()
    finally:
        destroy_process_group()
    (out / f"results-{rank}.json").write_text(json.dumps(results))


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3], Path(sys.argv[4]))
