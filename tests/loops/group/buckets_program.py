"""Under torchrun: loops whose model has many buckets get the results of plain PyTorch."""

from __future__ import annotations

import contextlib
import itertools
import os
import warnings
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import clip_grad_norm_
from torch.utils.checkpoint import checkpoint

import quorate
from quorate.core.errors import QuorateError, QuorateWarning, RunError
from quorate.engines.processes.node import ProcessNode
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange import buckets
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.codecs.sign import Sign
from quorate.exchange.exchange import Exchange
from quorate.loops.group import gradient_exchange
from quorate.loops.node.replicas import Replicas
from quorate.programs.diloco import diloco
from quorate.programs.local_sgd import local_sgd
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods.every import every
from tests.tiny import classes, training

STEPS = 7
HAS_NETWORK = os.environ.get("QUORATE_SHARED_MEMORY") == "0"


class Net(nn.Module):
    """Declares its layers in another order than it uses them; has unused, shared, sparse and strided parameters."""

    def __init__(self, sparse=False, norm=False):
        super().__init__()
        torch.manual_seed(0)
        self.head = nn.Linear(32, 8)
        self.unused = nn.Linear(20, 20)
        self.expert = nn.Linear(32, 32)
        self.shared = nn.Linear(32, 32)
        self.conv = nn.Conv2d(7, 32, 3).to(memory_format=torch.channels_last)
        self.norm = nn.BatchNorm1d(32) if norm else nn.Identity()
        self.table = nn.Embedding(10, 63, sparse=sparse)

    def forward(self, seed, expert=True):
        tokens = torch.randint(10, (4,), generator=torch.Generator().manual_seed(1000 * dist.get_rank() + seed))
        x = self.norm(self.conv(self.table(tokens).view(4, 7, 3, 3)).flatten(1))
        for _ in range(2):
            x = checkpoint(self.shared, x, use_reentrant=True).tanh()
        if expert:
            x = self.expert(x)
        return (self.head(x) - 1).square().mean()


def average(tensor):
    dist.all_reduce(tensor)
    return tensor.div_(dist.get_world_size())


def average_gradients(model):
    for parameter in model.parameters():
        if average(torch.tensor(float(parameter.grad is not None))):
            own = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad.to_dense()
            parameter.grad = average(own)


def flatten(model):
    return torch.cat([each.detach().reshape(-1).double() for each in model.state_dict().values()])


def run_once(model, step):
    model(step).backward()


def accumulate(model, step):
    for part in range(3):
        model(10 * step + part).backward()


def accumulate_irregularly(model, step):
    for part in range(1 + step % 3):
        model(10 * step + part).backward()


def accumulate_more_on_one_rank(model, step):
    run_once(model, step)
    dist.barrier()
    if step == 4 and dist.get_rank() == 1:
        run_once(model, 99)


def discard_a_pass_on_one_rank(model, step):
    if step == 4 and dist.get_rank() == 0:
        run_once(model, 99)
        model.zero_grad(set_to_none=False)
    dist.barrier()
    run_once(model, step)


def clear_a_gradient_late(model, step):
    run_once(model, step)
    if step == 4:
        model.head.weight.grad.data.zero_()


def replace_a_gradient_late(model, step):
    run_once(model, step)
    if step == 4:
        model.head.weight.grad = torch.full_like(model.head.weight, dist.get_rank())


def replace_a_gradient_always(model, step):
    replace_a_gradient_late(model, 4)


def route_by_rank(model, step):
    model(step, expert=step == 3 + dist.get_rank()).backward()


def train(compute, *program, model=None, before_step=None, after_step=None, **settings):
    """Return the trained model, and for each step the buckets sent during `compute` and in all."""
    model = model or Net().double()
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5, weight_decay=0.1)
    context = quorate.distributed(model, optimizer, *program, **settings) if program else contextlib.nullcontext()
    counts = []
    with context, mock.patch.object(buckets.Buckets, "exchange", autospec=True, side_effect=EXCHANGE) as sent:
        for step in range(STEPS):
            sent.reset_mock()
            optimizer.zero_grad()
            compute(model, step)
            early = sent.call_count
            if before_step:
                before_step(model)
            clip_grad_norm_(model.expert.parameters(), 0.1)
            optimizer.step()
            if after_step:
                after_step(model, step)
            counts.append((early, sent.call_count))
        if dist.get_rank() == 0 and not list(model.buffers()):
            run_once(model, 0)  # which no step follows
    return flatten(model), counts


EXCHANGE = buckets.Buckets.exchange


def check_gradients():
    surprises = (accumulate_more_on_one_rank, discard_a_pass_on_one_rank, clear_a_gradient_late)
    surprises += (replace_a_gradient_late, route_by_rank)
    for compute in (run_once, accumulate, accumulate_irregularly, replace_a_gradient_always, *surprises):
        expected, _ = train(compute, before_step=average_gradients)
        found, counts = train(compute, "synchronous_sgd")
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-13, msg=compute.__name__)
        early, totals = zip(*counts, strict=True)
        assert totals[0] > 4 * buckets.WINDOW or not HAS_NETWORK  # a pair on one machine sums its own way
        repeated = sum(total > totals[0] for total in totals)
        assert repeated == (HAS_NETWORK and compute in surprises), (compute, counts)
        if HAS_NETWORK and compute in (run_once, accumulate):
            assert early[2:] == totals[2:], counts
        if compute is replace_a_gradient_always:
            assert not any(early)
    expected, _ = train(accumulate, before_step=average_gradients)
    torch.testing.assert_close(train(accumulate, "synchronous_sgd", model=Net(sparse=True).double())[0], expected)


def check_buckets_follow_the_backward_pass():
    """Most buckets have left when the backward pass reaches the first layer, which the model declares last."""
    model = Net().double()
    seen = []
    model.table.weight.register_hook(lambda _: seen.append(buckets.Buckets.exchange.call_count))
    _, counts = train(run_once, "synchronous_sgd", model=model)
    assert seen[2] > 0.7 * counts[-1][1], (seen, counts)


def check_diloco():
    outer = Net().double()
    nesterov = torch.optim.SGD(outer.parameters(), 0.7, momentum=0.9, nesterov=True)

    @torch.no_grad()
    def synchronise(model, step):
        if step % 3 == 2:
            for shared, local in zip(outer.parameters(), model.parameters(), strict=True):
                shared.grad = average(shared - local)
            nesterov.step()
            model.load_state_dict(outer.state_dict())

    expected = average(train(run_once, after_step=synchronise)[0])
    torch.testing.assert_close(train(run_once, "diloco", period=3)[0], expected, rtol=0, atol=1e-13)


def check_results_of_whole_updates():
    """With a codec whose messages are gathered, buckets change no bit."""
    codec = ["error_feedback", {"name": "int8", "block": 64}]
    for compute, program, settings in (
        (accumulate_more_on_one_rank, "synchronous_sgd", {}),
        (run_once, "local_sgd", {"period": 2}),
        (run_once, "local_sgd", {"period": 3, "overlap": 2}),
        (run_once, "diloco", {"period": 2, "outer_optimizer": "adam"}),
        (run_once, "diloco", {"period": 1, "fragments": 3, "overlap": 2}),
    ):
        found, _ = train(compute, program, model=Net(norm=True), codec=codec, **settings)
        with mock.patch.object(buckets, "ENTRIES_PER_WORKER", 1 << 20):
            whole, _ = train(compute, program, model=Net(norm=True), codec=codec, **settings)
        assert torch.equal(found, whole), (program, settings)


def check_unused_parameters_do_not_decay_with_a_codec():
    for codec in ("fp16", "top_k"):
        model = Net()
        train(route_by_rank, "synchronous_sgd", model=model, codec=codec)
        assert torch.equal(model.unused.weight, Net().unused.weight), codec
        assert not torch.equal(model.expert.weight, Net().expert.weight), codec


def check_overflow():
    """A step in which one rank overflows leaves no trace, in the residuals neither."""

    def train_scaled(steps, codec, fused):
        model = Net()
        optimizer = torch.optim.SGD(model.parameters(), 0.1, fused=fused)
        scaler = torch.amp.GradScaler("cpu")
        with quorate.distributed(model, optimizer, codec=codec):
            for step in steps:
                optimizer.zero_grad()
                loss = model(abs(step))
                if step < 0 and dist.get_rank() == 1:
                    loss = loss + torch.inf * model.table.weight.sum()
                scaler.scale(loss).backward()
                scaler.step(optimizer)
                scaler.update(65536.0)
        return flatten(model)

    for codec, fused in itertools.product((None, {"name": "sign", "block": 64}), (False, True)):
        assert torch.equal(train_scaled([1, 2, 3, -1, 4], codec, fused), train_scaled([1, 2, 3, 4], codec, fused))


def check_bfloat16_is_kept_at_learning_rate_zero():
    for program, settings in (
        ("local_sgd", {"period": 2}),
        ("diloco", {"period": 2, "codec": "int8"}),
        ("synchronous_sgd", {"codec": "int8"}),
        ("gossip", {"topology": "ring"}),
    ):
        model = Net().bfloat16()
        optimizer = torch.optim.SGD(model.parameters(), 0.0)
        with quorate.distributed(model, optimizer, program, **settings):
            for step in range(4):
                run_once(model, step)
                optimizer.step()
        assert torch.equal(flatten(model), flatten(Net().bfloat16())), program


def check_streaming_does_not_wait_for_constant_buffers():
    model = Net()
    model.register_buffer("mask", torch.ones(3))
    counts = []
    with mock.patch.object(Replicas, "gather_numbers", autospec=True, side_effect=Replicas.gather_numbers) as gather:
        settings = {"period": 1, "fragments": 2, "overlap": 1}
        train(run_once, "diloco", model=model, after_step=lambda *_: counts.append(gather.call_count), **settings)
    assert counts[2] == counts[-1] > 0, counts


def check_overwritten_weights_are_reported():
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    refusal = pytest.raises(QuorateError, match="weight` was changed outside the optimizer after step 1")
    with refusal, quorate.distributed(model, optimizer, "diloco", period=4):
        optimizer.step()
        nn.init.zeros_(next(model.parameters()))
        optimizer.step()


def check_recipes_get_the_bits_of_the_simulator():
    node = ProcessNode()
    settings = {"optimizer": Optimizer("Adam", {"lr": 0.1}), "period": partial(every, tau=2), "steps": 5, "batch": 4}
    for program, codec in itertools.product((local_sgd, partial(diloco, overlap=1)), (Identity(), Sign(64))):
        made = training(classes(lambda: nn.Sequential(nn.Linear(6, 90), nn.Linear(90, 3))), size=node.size)
        run = partial(program, training=made, exchange=Exchange(codec).laid_out(made.layout), **settings)
        expected = Simulator(node.size).run(run)[0]
        assert torch.equal(node.run(run(node)), expected), (program, codec)
    node.close()


def check_divergence_is_named():
    def diverge(model, step):
        (model(step) * (torch.nan if step == 4 else 1)).backward()

    with pytest.raises(RunError, match=r"step 5, rank \d: entry \d+ of `.*` of the update is nan"):
        train(diverge, "synchronous_sgd", codec={"name": "sign", "block": 64})


def main():
    warnings.simplefilter("error", QuorateWarning)
    dist.init_process_group("gloo")
    buckets.ENTRIES_PER_WORKER = 1
    gradient_exchange._FIRST_SHARE = 1.0
    gradient_exchange._RESERVE = 1e9  # so that no count depends on a time
    check_gradients()
    if HAS_NETWORK:
        check_buckets_follow_the_backward_pass()
    check_diloco()
    check_results_of_whole_updates()
    check_unused_parameters_do_not_decay_with_a_codec()
    check_overflow()
    check_bfloat16_is_kept_at_learning_rate_zero()
    check_streaming_does_not_wait_for_constant_buffers()
    check_overwritten_weights_are_reported()
    check_recipes_get_the_bits_of_the_simulator()
    check_divergence_is_named()
    dist.barrier()
    dist.destroy_process_group()
    print("passed")


if __name__ == "__main__":
    main()
