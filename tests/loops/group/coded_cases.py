"""Coded gradients in a process group of any size, against plain PyTorch in one process."""

from __future__ import annotations

import copy
import io
import itertools
import json
import os
import warnings
from contextlib import contextmanager, nullcontext

import pytest
import torch
import torch.distributed as dist
from torch import nn

import quorate
from quorate.engines.processes.node import ProcessNode
from quorate.exchange.coded.in_one_process import CodedMean
from quorate.loops.node.replicas import Replicas
from quorate.loops.step.coded_sender import CodedSender
from tests.integrations.launch import flatten, run_cases
from tests.loops.transports import gather, join
from tests.loops.work.division_cases import set_link
from tests.loops.work.drawn_cases import name_case

STEPS = 12


def build():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(160, 160), nn.Tanh(), nn.Linear(160, 160), nn.Tanh(), nn.Linear(160, 160))


def find_loss(model, index):
    x = torch.randn(8, 160, generator=torch.Generator().manual_seed(index))
    return (model(x) - x.roll(1, 1)).square().mean()


def train(model, distribute=None, count=None, steps=STEPS, before_step=lambda step: None, kind=torch.optim.SGD):
    """Train with a micro-batch for each rank; without `distribute`, as one machine."""
    count = count or dist.get_world_size()
    optimizer = kind(model.parameters(), 1.0 if kind is torch.optim.SGD else 1e-3)
    split = iter if distribute is None else quorate.split_work
    with nullcontext() if distribute is None else distribute(model, optimizer):
        for index, batch in split(enumerate(list(range(steps * count)))):
            (find_loss(model, batch) / count).backward()
            if (index + 1) % count == 0:
                before_step(index // count)
                nn.utils.clip_grad_norm_(model.parameters(), 0.3)
                optimizer.step()
                optimizer.zero_grad()
    return flatten(model)


def with_bits(bits):
    return lambda model, optimizer: quorate.distributed(model, optimizer, divide=True, bits=bits)


def require_same_on_all(weights):
    assert len(set(gather(hash(tuple(weights.tolist()))))) == 1


def require_near(weights, plain, share):
    require_same_on_all(weights)
    assert (weights - plain).norm() <= share * (plain - flatten(build())).norm()


@contextmanager
def count_early_buckets(patch):
    """Yield a list that gets the number of buckets which each step has sent within the backward pass."""
    counts = [0]
    send, wait = CodedSender.send, CodedSender.wait_for_verdict

    def count_send(*arguments):
        counts[-1] += torch._C._current_graph_task_id() != -1
        send(*arguments)

    patch.setattr(CodedSender, "send", count_send)
    patch.setattr(CodedSender, "wait_for_verdict", lambda sender: counts.append(0) or wait(sender))
    yield counts


def case_more_bits_come_nearer_to_one_machines_weights(folder):
    join()
    plain = train(build())
    for bits, share in [(32, 1e-5), (8, 0.02), (4, 0.12), (2, 0.3)]:
        with name_case(f"bits={bits}") as patch, count_early_buckets(patch) as counts:
            require_near(train(build(), with_bits(bits)), plain, share)
        assert counts[-4:] == [2, 2, 2, 0], counts


def case_the_process_group_carries_the_buckets_if_no_connection_can_be_made(folder):
    join()
    expected = train(build(), with_bits(2))
    with name_case("no connections") as patch:
        patch.setattr(ProcessNode, "_connect_owner_hops", lambda *_: None)
        require_near(train(build(), with_bits(2)), expected, 1e-5)  # an early bucket is scaled in another order


def case_a_gradient_that_one_rank_changes_after_its_buckets_have_left_counts(folder):
    rank = join()

    def run(distribute, factor):
        model = build()

        def add_penalty(step):
            if step == 8 and factor:
                (factor * model[-1].weight.sum()).backward()

        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        with distribute(model, optimizer):
            for step in range(STEPS):
                find_loss(model, step).backward()
                add_penalty(step)
                optimizer.step()
                optimizer.zero_grad()
        return flatten(model)

    plain = run(lambda *_: nullcontext(), 1 / dist.get_world_size())
    with name_case("penalty"):
        warnings.filterwarnings("ignore", ".*the same first batch")
        require_near(run(lambda *both: quorate.distributed(*both, bits=32), float(rank == 1)), plain, 1e-5)


def case_all_skip_the_step_in_which_one_rank_overflows(folder):
    rank = join()
    model = build()
    optimizer = torch.optim.Adam(model.parameters(), 1e-3)
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
    moved = []
    with quorate.distributed(model, optimizer, bits=2):
        for step in range(STEPS):
            before = flatten(model)
            factor = torch.inf if (step, rank) == (7, 1) else 1.0
            scaler.scale(factor * find_loss(model, step * 100 + rank)).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            moved.append(not torch.equal(before, flatten(model)))
    assert moved == [step != 7 for step in range(STEPS)]
    assert scaler.get_scale() == 512
    assert flatten(model).isfinite().all()
    require_same_on_all(flatten(model))


def case_unused_and_sparse_gradients_and_running_statistics(folder):
    rank = join()
    torch.manual_seed(0)
    model = nn.ModuleDict(
        {
            "table": nn.Embedding(3000, 16, sparse=True),
            "norm": nn.BatchNorm1d(16),
            "rare": nn.Linear(16, 100),
            "never": nn.Linear(16, 100),
        }
    )
    start = copy.deepcopy(model)
    dense = [each for name, each in model.named_parameters() if "table" not in name]
    optimizers = [torch.optim.SparseAdam(model.table.parameters()), torch.optim.AdamW(dense, weight_decay=0.5)]
    with quorate.distributed(model, optimizers, bits=2):
        for step in range(STEPS):
            hidden = model.norm(model.table(torch.arange(6) * 5 + 100 * rank))
            (model.rare(hidden) if rank == 1 and step % 3 == 0 else hidden).sin().sum().backward()
            for each in optimizers:
                each.step()
                each.zero_grad()
    used = (torch.arange(6) * 5 + 100 * torch.arange(dist.get_world_size())[:, None]).flatten()
    assert (model.table.weight != start.table.weight).any(1).nonzero().flatten().tolist() == used.tolist()
    assert torch.equal(flatten(model.never), flatten(start.never))
    assert optimizers[1].state[model.rare.weight]["step"] == STEPS // 3
    expected = (1 - 0.9**STEPS) * start.table.weight[used].mean(0)
    torch.testing.assert_close(model.norm.running_mean, expected, atol=0.02, rtol=0)
    require_same_on_all(flatten(model))


def train_without_gain(patch, model, budgets=lambda step: 1):
    """Return the weights, and the numbers of buckets that had been sent before each step."""
    sent = []
    counts = []
    send = CodedSender.send
    patch.setattr(CodedSender, "send", lambda *arguments: sent.append(send(*arguments)))
    patch.setattr("quorate.programs.auto_choice.policy._FEWEST", 4)
    patch.setattr("quorate.programs.auto_choice.policy._LONGEST", 1e-9)

    def note_step(step):
        counts.append(len(sent))
        set_link(patch, budgets(step))

    set_link(patch, budgets(0))
    return train(model, lambda *both: quorate.distributed(*both, "auto"), steps=16, before_step=note_step), counts


def case_workers_whose_link_gains_nothing_send_no_gradients_and_no_model(folder):
    join()
    with name_case("dropout") as patch:
        averaged = []
        patch.setattr(Replicas, "average", lambda _, tensors, weight: averaged.extend(tensors))
        weights, counts = train_without_gain(patch, build().append(nn.Dropout(0.1)))
    assert counts[-1] == counts[1]
    assert not averaged
    require_near(weights, train(build(), steps=16), 0.5)


def case_the_first_workers_model_counts_if_the_devices_are_not_deterministic(folder):
    rank = join()
    found = []
    for noise in (0.0, 0.1):
        model = build()
        calls = itertools.count()

        def disturb(module, inputs, output, calls=calls, noise=noise):
            return output + (noise * rank if next(calls) >= dist.get_world_size() else 0.0)

        model.register_forward_hook(disturb)
        with name_case(f"noise of {noise}") as patch:
            found.append(train_without_gain(patch, model)[0])
    assert torch.equal(*found)
    require_near(found[0], train(build(), steps=16), 0.02)


def case_the_workers_divide_their_steps_again_when_the_link_has_recovered(folder):
    rank = join()
    model = build()
    model.register_forward_hook(lambda module, inputs, output: output + 1e-4 * rank)
    with name_case("recovery") as patch:
        weights, counts = train_without_gain(patch, model, lambda step: 1 if step < 8 else 100)
    assert counts[1] == counts[8] < counts[-2] < counts[-1]
    require_near(weights, train(build(), steps=16), 0.2)


def case_the_processes_of_a_node_send_one_code(folder):
    rank = join()
    plain = train(build())
    with name_case("two nodes") as patch:
        patch.setitem(os.environ, "GROUP_RANK", str(min(1, rank // 2)))
        set_link(patch, 24)
        auto = lambda *both: quorate.distributed(*both, "auto", summary=folder / "run.json")  # noqa: E731
        require_near(train(build(), auto), plain, 0.5)
    assert rank or 0 < json.loads((folder / "run.json").read_text())["plan"]["bits"] < 32


def case_auto_takes_the_bits_that_are_free_and_its_plan_repeats_the_run(folder):
    join()
    size = dist.get_world_size()
    plain = train(build())
    plans = []
    for budget in (1e5, 600, 48):
        with name_case(f"a budget of {budget} bits") as patch:
            set_link(patch, budget / size)
            auto = lambda *both: quorate.distributed(*both, "auto", summary=folder / "run.json")  # noqa: E731
            require_near(train(build(), auto), plain, 1e-5 if budget > 1e3 else 0.5)
        summary = gather(None if dist.get_rank() else json.loads((folder / "run.json").read_text()))[0]
        assert (summary["workers"], summary["steps"]) == (size, STEPS)
        assert summary["speed_up"] == pytest.approx(summary["one_machine_seconds"] / summary["seconds"])
        plans.append(summary["plan"])
    assert plans[0] == {"name": "synchronous_sgd", "divide": True}
    assert 32 > plans[1]["bits"] > plans[2]["bits"] == 2
    repeat = lambda *both: quorate.distributed(*both, plans[2])  # noqa: E731
    assert torch.equal(train(build(), repeat), train(build(), with_bits(2)))


def case_a_resumed_run_ends_near_one_machines(folder):
    join()
    size = dist.get_world_size()

    def run(model, steps, saved=None):
        optimizer = torch.optim.SGD(model.parameters(), 0.5, momentum=0.5)
        if saved is not None:
            for part, state in zip((model, optimizer), torch.load(io.BytesIO(saved), weights_only=True), strict=True):
                part.load_state_dict(state)
        file = io.BytesIO()
        with quorate.distributed(model, optimizer, bits=2) as loop:
            for step in steps:
                find_loss(model, step * size + dist.get_rank()).backward()
                optimizer.step()
                optimizer.zero_grad()
            with loop.checkpoint():
                torch.save([model.state_dict(), optimizer.state_dict()], file)
        return file.getvalue()

    plain = build()
    optimizer = torch.optim.SGD(plain.parameters(), 0.5, momentum=0.5)
    for step in range(2 * STEPS):
        sum(find_loss(plain, step * size + rank) / size for rank in range(size)).backward()
        optimizer.step()
        optimizer.zero_grad()
    resumed = build()
    run(resumed, range(STEPS, 2 * STEPS), run(build(), range(STEPS)))
    require_near(flatten(resumed), flatten(plain), 0.4)


def case_the_hook_gives_the_coded_mean_and_resumes(folder):
    rank = join()
    size = dist.get_world_size()

    def run(model, hook, steps):
        wrapped = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.1)
        wrapped.register_comm_hook(wrapped, hook)
        optimizer = torch.optim.SGD(model.parameters(), 1.0)
        for step in steps:
            find_loss(wrapped, step * size + rank).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.3)
            optimizer.step()
            optimizer.zero_grad()
        return hook.state_dict()

    model = build()
    hooks = [quorate.ddp_hook(), quorate.ddp_hook()]
    file = io.BytesIO()
    torch.save(run(model, hooks[0], range(STEPS)), file)
    require_near(flatten(model), train(build()), 0.5)
    hooks[1].load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
    state = run(model, hooks[1], range(STEPS, 2 * STEPS))
    require_near(flatten(model), train(build(), steps=2 * STEPS), 0.4)
    # DDP's first step has another bucket, in both runs.
    assert {int(each) for name, each in state.items() if name.endswith("steps")} == {2 * STEPS - 2}
    for each in hooks:
        each.close()


def case_one_process_computes_what_the_ranks_decode(folder):
    rank = join()
    size = dist.get_world_size()
    model = build()
    parameters = list(model.parameters())
    optimizer = torch.optim.SGD(parameters, 0.1)
    twin = build()
    coded = CodedMean(parameters, size, 2, order=[5, 4, 3, 2, 1, 0])
    with quorate.distributed(model, optimizer, bits=2):
        for step in range(6):
            twin.load_state_dict(model.state_dict())
            losses = [find_loss(twin, step * size + each) for each in range(size)]
            gradients = [torch.autograd.grad(each, list(twin.parameters())) for each in losses]
            expected = nn.utils.parameters_to_vector(coded.average(gradients))
            true = sum(map(nn.utils.parameters_to_vector, gradients)) / size
            find_loss(model, step * size + rank).backward()
            found = torch.cat([each.grad.flatten() for each in parameters])
            assert step or (found - expected).norm() < 1e-3 * true.norm()
            # One entry that is rounded the other way changes the axes, and so the later errors, but not their size.
            assert 0.95 < (found - true).norm() / (expected - true).norm() < 1.05
            optimizer.step()
            optimizer.zero_grad()


if __name__ == "__main__":
    run_cases(globals())
