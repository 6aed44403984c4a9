"""Run by five processes for test_groups.py: groups of real workers, also of an elastic epoch.

`python -m tests.engines.processes.group_program RANK SIZE STORE OUT` runs all experiments, and writes their results.
"""

from __future__ import annotations

import json
import sys
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch.distributed import FileStore

from quorate.core.errors import RunError
from quorate.engines.elastic.failure_detector import MembershipView
from quorate.engines.elastic.membership import Epoch, Member
from quorate.engines.elastic.node import ElasticNode, nothing_committed
from quorate.engines.processes.coroutines import drive
from quorate.engines.processes.gpus import destroy_process_group
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.process_group import join
from quorate.engines.trace import Trace
from tests.engines.mesh import COLUMNS, ROWS, THREE_OF_FIVE, alone, in_groups
from tests.tiny import FREE, Simulator


def _same_bits(node: ProcessNode, *dimensions: tuple[tuple[int, ...], ...]) -> None:
    found, expected = drive(in_groups(*dimensions)(node)), alone(node.size, *dimensions)[node.rank]
    assert all(torch.equal(one, other) for one, other in zip(found, expected, strict=True))


def a_mesh_has_the_bits_of_the_simulator(node: ProcessNode) -> None:
    _same_bits(node, ROWS, COLUMNS)


def three_of_five_have_the_bits_of_the_simulator(node: ProcessNode) -> None:
    _same_bits(node, THREE_OF_FIVE)


def groups_of_an_elastic_epoch_have_the_bits_of_the_simulator(node: ProcessNode) -> None:
    """There are no connections of two workers: ragged messages are padded."""

    class Membership:
        ports = frozenset[int]()

    view = MembershipView(Epoch(4, 9, (Member("a", "host", 0, 0, "127.0.0.1:0"),), 0), lambda: (0, 0.0), lambda: None)
    nothing: object = Membership()
    elastic = ElasticNode(nothing, nothing, view, nothing_committed(), nothing, Trace(node.size))  # type: ignore[arg-type]
    assert not elastic.supports_point_to_point
    found = drive(in_groups(ROWS)(elastic))
    for ranks, each in zip((ranks for ranks in ROWS if node.rank in ranks), found, strict=True):
        from tests.engines.mesh import everything

        async def program(one: object) -> torch.Tensor:
            one.supports_point_to_point = False  # type: ignore[attr-defined]
            return await everything(one)  # type: ignore[arg-type]

        assert torch.equal(each, Simulator(len(ranks), FREE).run(program)[ranks.index(node.rank)])
    elastic.close()


def the_trace_is_that_of_the_simulator(node: ProcessNode) -> None:
    async def program(node: object) -> None:
        if node.rank in (4, 1, 3):  # type: ignore[attr-defined]
            group = node.among([4, 1, 3])  # type: ignore[attr-defined]
            await group.all_reduce(torch.zeros(300))
            await group.all_gather((torch.zeros(10),))
            await group.all_gather((torch.zeros(10),), (torch.zeros(10),))

    simulated, before, node.trace = Trace(node.size), node.trace, Trace(node.size)
    Simulator(node.size, FREE, trace=simulated).run(program)
    drive(program(node))
    links = [link for link in simulated.all_links() if link[0] == node.rank]
    assert node.trace.all_links() == links
    assert node.trace.sent_bytes[node.rank] == simulated.sent_bytes[node.rank]
    node.trace = before


def groups_may_be_made_in_any_order(node: ProcessNode) -> None:
    """Each of three ranks asks first for the pair that the next one asks for last."""
    if node.rank < 3:
        pairs = [[node.rank, (node.rank + 1) % 3], [(node.rank - 1) % 3, node.rank]]
        totals = [node.among(pair).all_reduce(torch.ones(1)) for pair in pairs]
        assert [float(total.wait()) for total in totals] == [2.0, 2.0]


def a_member_that_never_joins_is_named(node: ProcessNode) -> None:
    if node.rank == 2:
        short, node.timeout = node.timeout, 0.5
        with pytest.raises(RunError, match=r"all_reduce failed .*`among\(\[3, 2\]\)` was not called by rank 3"):
            node.among([3, 2]).all_reduce(torch.ones(1)).wait()
        node.timeout = short
    dist.barrier()  # so that rank 3 has not ended its program


def a_group_that_is_not_used_costs_no_time_at_the_end(node: ProcessNode) -> None:
    """Rank 1 never calls `among`."""
    if node.rank == 0:
        node.among([1, 0])


EXPERIMENTS: tuple[Callable[[ProcessNode], None], ...] = (
    a_mesh_has_the_bits_of_the_simulator,
    three_of_five_have_the_bits_of_the_simulator,
    groups_of_an_elastic_epoch_have_the_bits_of_the_simulator,
    the_trace_is_that_of_the_simulator,
    groups_may_be_made_in_any_order,
    a_member_that_never_joins_is_named,
    a_group_that_is_not_used_costs_no_time_at_the_end,
)


def main(rank: int, size: int, store: str, out: Path) -> None:
    """Run all experiments, also after a failed one, for which the ranks that have not failed may wait in vain."""
    torch.set_num_threads(1)
    heartbeats = join(rank, size, FileStore(store, size), "127.0.0.1", "cpu", 60.0)
    results: dict[str, object] = {}
    try:
        node = ProcessNode(store=heartbeats, timeout=60.0)
        for experiment in EXPERIMENTS:
            began = time.monotonic()
            try:
                experiment(node)
                results[experiment.__name__] = "passed"
            except Exception:
                results[experiment.__name__] = traceback.format_exc()
            print(rank, experiment.__name__, round(time.monotonic() - began, 2), flush=True)
        began = time.monotonic()
        node.close()
        results["seconds"] = time.monotonic() - began
    finally:
        destroy_process_group()
    results["threads"] = [each.name for each in threading.enumerate() if each.name.startswith("quorate")]
    (out / f"results-{rank}.json").write_text(json.dumps(results))


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3], Path(sys.argv[4]))
