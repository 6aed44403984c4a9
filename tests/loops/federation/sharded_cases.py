"""Nodes whose processes each keep, encode and decode a shard of the model; real processes over gRPC."""

from __future__ import annotations

import shutil
from itertools import count
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

import quorate
from quorate.core.errors import RunError
from quorate.loops.federation import spool
from quorate.loops.federation.member.shards import shard, waves
from quorate.programs.local_steps import change_buckets
from quorate.programs.rounds import coding
from tests.integrations.launch import run_cases
from tests.loops.federation.machines import Federation, require_same
from tests.loops.federation.node_cases import assemble, start_node

BUCKET = 1024
STREAMING = {"program": "streaming_sgd", "fragments": 3, "overlap": 2}
DILOCO = {"program": "diloco", "period": 2, "fragments": 2, "overlap": 1}
WRONG_COPY = "copy of the model is not the server's"


def create(number, size, dtype=torch.float32):
    """Return a model with uneven and empty shards, whose first shards are longer than a wave of buckets."""
    torch.manual_seed(number)
    model = nn.Sequential(nn.Linear(301, 37), nn.Linear(37, 37), nn.Linear(37, 1)).to(dtype)
    if size > 1:
        fully_shard(model)
    return model, torch.optim.SGD(model.parameters(), 2**-5)


def take_step(model, optimizer, number):
    """Step with gradients that depend only on each weight, and so have the same bits with any shards."""
    for each in model.parameters():
        each.grad = (each.detach() * (number + 3)).frac() - 0.25
    optimizer.step()


def train(number, rank, size, dtype=torch.float32, **settings):
    """Return the last model, and the server's as of the middle of the run."""
    model, optimizer = create(number, size, dtype)
    with quorate.distributed(model, optimizer, steps=9, **settings) as loop:
        for step in range(9):
            take_step(model, optimizer, number)
            if step == 5:
                with loop.averaged():
                    shown = assemble(model)
    return {"last": assemble(model), "shown": shown}


def run_nodes(folder, sizes, function=train, **settings):
    """Return the results of all processes of a federation."""
    with Federation(folder) as net:
        nodes = [start_node(net, function, *each, workers=len(sizes), **settings) for each in enumerate(sizes)]
        results = [each.result() for node in nodes for each in node]
        assert not any(WRONG_COPY in node[0].log for node in nodes)
    return results


def require_same_as_unsharded(folder, sizes, **settings):
    expected, *_ = run_nodes(folder / "whole", [1] * len(sizes), **settings)
    require_same([expected, *run_nodes(folder / "sharded", sizes, **settings)])


def case_streamed_changes_have_the_bits_of_unsharded_workers(folder):
    require_same_as_unsharded(folder, [3, 2], **STREAMING)


def case_outer_steps_in_bfloat16_have_the_bits_of_unsharded_workers(folder):
    require_same_as_unsharded(folder, [1, 3], dtype=torch.bfloat16, **DILOCO)


@pytest.mark.slow
def case_any_codec_has_the_bits_of_unsharded_workers(folder):
    codecs = [{"name": "threshold", "value": 0.02, "most_ratio": 0.3}, {"name": "random_k", "ratio": 0.3}]
    for number, codec in enumerate(codecs):
        for rule in (STREAMING, DILOCO):
            own = folder / f"{rule['program']}-{number}"
            require_same_as_unsharded(own, [2, 3], codec=["error_feedback", codec], **rule)


@pytest.mark.slow
def case_masked_changes_of_shards_train_the_model_of_unsharded_workers(folder):
    for rule in (STREAMING, DILOCO):
        require_same_as_unsharded(folder / rule["program"], [2, 1, 3], secure_aggregation=True, **rule)


class LargestTensor(TorchDispatchMode):
    """Finds the most bytes that an operator of this thread has allocated."""

    size = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **kwargs or {})
        given = {each.untyped_storage().data_ptr() for each in list_plain_tensors((args, kwargs))}
        for each in list_plain_tensors(result):
            if each.untyped_storage().data_ptr() not in given:
                self.size = max(self.size, each.untyped_storage().nbytes())
        return result


def list_plain_tensors(tree):
    tensors = (each._local_tensor if isinstance(each, DTensor) else each for each in tree_leaves(tree))
    return [each for each in tensors if type(each) is torch.Tensor and not each.is_meta]


def case_no_process_allocates_more_than_its_shard(folder):
    def watch(number, rank, size, **settings):
        torch.manual_seed(number)
        model = fully_shard(nn.Sequential(*(nn.Linear(128, 128, bias=False) for _ in range(8))))
        optimizer = torch.optim.SGD(model.parameters(), 2**-5)
        files = []
        map_file = spool._map_temporary_file
        spool._map_temporary_file = lambda size: files.append(size) or map_file(size)
        with LargestTensor() as largest, quorate.distributed(model, optimizer, steps=3, **settings) as loop:
            for _ in range(3):
                take_step(model, optimizer, number)
                with loop.averaged():
                    pass
        return largest.size, max(files, default=0)

    model_bytes = 4 * 8 * 128 * 128
    results = run_nodes(folder, [4, 2], watch, program="auto")
    for size, (largest, _) in zip([4] * 4 + [2] * 2, results, strict=True):
        assert model_bytes / size <= largest < 1.05 * model_bytes / size
    # One node has sent its model to the server, and the other one has got it.
    assert [file >= model_bytes for _, file in results] == [True, False, False, False, True, False]


def train_until(number, rank, size, stop, **settings):
    """Train until the run ends, or a file exists; one process's weights are NaN after the third step."""
    model, optimizer = create(number, size)
    with quorate.distributed(model, optimizer, workers=2, outlier_ratio=None, **settings) as loop:
        for step in count():
            if step == 3 and rank == 1:
                model[0].weight.to_local().data.fill_(torch.nan)
            take_step(model, optimizer, number)
            is_stopped = torch.tensor([stop.exists()], dtype=torch.int32)
            torch.distributed.broadcast(is_stopped, 0)
            if loop.is_over or is_stopped:
                break
    return assemble(model)


def case_a_sharded_node_survives_a_fault_and_gives_its_model_to_a_new_server(folder):
    stop = folder / "stop"
    with Federation(folder) as net:
        node = start_node(net, train_until, 0, 3, stop=stop, **DILOCO)
        (other,) = start_node(net, train_until, 1, 1, stop=stop, **DILOCO)
        net.await_rounds(6)
        net.server.kill()
        other.kill()
        reached = net.rounds()[-1]["step"]
        shutil.rmtree(net.run)
        net.serve()
        (other,) = start_node(net, train_until, 1, 1, stop=stop, **DILOCO)
        net.await_rounds(2, "w1")
        stop.touch()
        states = [each.result() for each in (*node, other)]
        assert net.rounds()[0]["step"] >= reached
    assert "it reloads the run's model" in node[0].log
    assert WRONG_COPY not in node[0].log
    require_same(states)
    assert all(each.isfinite().all() for each in states[0].values())


@pytest.mark.slow
def case_a_sharded_node_saves_the_model_of_a_lost_server(folder):
    def lose_server(number, rank, size, **settings):
        model, optimizer = create(number, size)
        common = None
        try:
            with quorate.distributed(model, optimizer, "local_sgd", period=1, overlap=0, timeout=5, **settings) as loop:
                while True:
                    take_step(model, optimizer, number)
                    with loop.averaged():
                        common = assemble(model)
        except RunError:
            return common, [load_file(each) for each in Path.cwd().glob("*.safetensors")]

    with Federation(folder) as net:
        first, _ = start_node(net, lose_server, 0, 2)
        net.await_rounds(3)
        net.server.kill()
        common, saved = first.result()
    assert len(saved) == 1
    require_same([common, *saved])


if __name__ == "__main__":
    # The server and the workers are forks. A small model then has many buckets, and needs files for its packets.
    for module in (change_buckets, coding, shard, waves):
        module.BUCKET = BUCKET
    shard._LEAST_PACKETS_BYTES = 0
    run_cases(globals())
