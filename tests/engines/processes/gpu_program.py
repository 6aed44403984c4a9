"""Run by three processes for test_gpus.py: what NCCL can't do by single messages, on emulated GPUs.

`python -m tests.engines.processes.gpu_program RANK SIZE STORE OUT` runs all experiments, and writes their results.
"""

from __future__ import annotations

import json
import sys
import traceback
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch.distributed import FileStore
from torch.futures import Future

from quorate.core.messages import Ragged
from quorate.engines.processes.coroutines import drive
from quorate.engines.processes.gpus import destroy_process_group
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.process_group import join
from quorate.exchange.collectives import auto, direct, naive, ring
from quorate.exchange.collectives.common import halves
from quorate.loops.ddp.ddp_hook import ddp_hook
from tests import emulated_gpu
from tests.emulated_gpu import DEVICE

GPU = {"device": DEVICE}


def all_receive_before_they_send(node: ProcessNode) -> None:
    """In a ring, with the tag of the process group and with another one."""
    after, before = (node.rank + 1) % node.size, (node.rank - 1) % node.size
    for tag in (0, 3):
        like = torch.empty(4, **GPU), torch.empty(1, dtype=torch.int64)
        receiving = node.recv(before, like, tag)
        sending = node.send(after, (torch.full((4,), float(node.rank), **GPU), torch.tensor([node.rank])), tag)
        source, (on_gpu, on_cpu) = receiving.wait()
        sending.wait()
        assert (source, on_gpu.tolist(), on_cpu.tolist()) == (before, [before] * 4, [before])
        assert (on_gpu.device, on_cpu.device.type) == (DEVICE, "cpu")


def ragged_messages_are_gathered(node: ProcessNode) -> None:
    gathered = node.all_gather(Ragged((torch.ones(node.rank, **GPU),))).wait()
    assert [len(each) for (each,) in gathered] == [0, 1, 2]
    assert {each.device for (each,) in gathered} == {DEVICE}


def numbers_that_nccl_lacks_are_gathered(node: ProcessNode) -> None:
    gathered = node.all_gather((torch.tensor([[node.rank, -1]], dtype=torch.int16, **GPU),)).wait()
    assert [each.tolist() for (each,) in gathered] == [[[0, -1]], [[1, -1]], [[2, -1]]]
    assert gathered[0][0].dtype == torch.int16


def collectives_sum(node: ProcessNode) -> None:
    for collective in (ring.ring, naive.naive, direct.direct, auto.auto):
        total = drive(_awaited(collective(node, torch.arange(7.0, **GPU) * node.rank)))
        assert total.tolist() == [3.0 * each for each in range(7)]
        assert total.device == DEVICE


def shares_are_summed_and_joined(node: ProcessNode) -> None:
    """Of unequal sizes, of which one is 0."""
    sizes = [5, 0, 2]
    share = drive(_awaited(halves.reduce_scatter(node, torch.arange(7.0, **GPU), sizes, node.rank)))
    assert share.tolist() == [3.0 * each for each in range(7)][sum(sizes[: node.rank]) :][: sizes[node.rank]]
    assert drive(_awaited(halves.all_gather(node, share, sizes))).tolist() == [3.0 * each for each in range(7)]


def groups_have_collectives_of_their_own(node: ProcessNode) -> None:
    if node.rank:
        assert node.among([1, 2]).all_reduce(torch.ones(2, **GPU)).wait().tolist() == [2, 2]


def the_ddp_hook_compresses(node: ProcessNode) -> None:
    """By a codec with several rounds of communication, on a bucket as DDP passes it."""
    weight = torch.zeros(4, 3, **GPU)
    bucket = {"buffer": torch.full((12,), float(node.rank), **GPU), "parameters": [weight], "index": 0, "is_last": True}
    hook = ddp_hook("power_sgd", node)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.futures, "Future", lambda devices: Future())  # the real one asks CUDA for these
        mean = hook(None, SimpleNamespace(**{name: partial(_same, each) for name, each in bucket.items()})).wait()
    node.at_step(0)  # the hook has counted a step
    assert mean.device == DEVICE
    torch.testing.assert_close(mean.cpu(), torch.ones(12))


def _same(value):  # type: ignore[no-untyped-def]
    return value


async def _awaited(coming):  # type: ignore[no-untyped-def]
    return await coming


def a_lost_rank_is_noticed(node: ProcessNode) -> None:
    """The last experiment: rank 2 fails, while the others wait for it in a collective that never ends."""
    if node.rank == 2:
        node.heartbeats.post(failed="a bad sample")
        node.heartbeats.post(ended=True)
        return
    with pytest.raises(Exception, match=r"all_reduce failed .*rank 2 .* failed in step 1: a bad sample"):
        node.all_reduce(torch.ones(1, **GPU)).wait()


EXPERIMENTS = (
    all_receive_before_they_send,
    ragged_messages_are_gathered,
    numbers_that_nccl_lacks_are_gathered,
    collectives_sum,
    shares_are_summed_and_joined,
    groups_have_collectives_of_their_own,
    the_ddp_hook_compresses,
    a_lost_rank_is_noticed,
)


def main(rank: int, size: int, store: str, out: Path) -> None:
    """Run all experiments, also after a failed one."""
    emulated_gpu.install(pytest.MonkeyPatch())
    torch.set_num_threads(1)
    heartbeats = join(rank, size, FileStore(store, size), "127.0.0.1", "cuda", 60.0)
    node, results = ProcessNode(store=heartbeats, device=DEVICE, timeout=60.0), {}
    for experiment in EXPERIMENTS:
        try:
            experiment(node)
            results[experiment.__name__] = "passed"
        except Exception:
            results[experiment.__name__] = traceback.format_exc()
    (out / f"results-{rank}.json").write_text(json.dumps(results))
    destroy_process_group(failed=True)


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3], Path(sys.argv[4]))
