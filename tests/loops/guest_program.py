"""Run by two ranks for test_distributed.py: loops in a script that has its own process group.

The expected values come from DistributedDataParallel, and from DiLoCo written out with two optimizers of PyTorch.
"""

import copy
import io
import sys
import warnings
from contextlib import contextmanager, nullcontext

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import quorate
from quorate.core.errors import QuorateError, QuorateWarning
from tests.integrations.launch import accept_own_models

CASES = []


def case(function):
    CASES.append(function)
    return function


def create(norm=False, seed=0):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8) if norm else nn.Identity(), nn.Tanh(), nn.Linear(8, 3))
    return model, torch.optim.AdamW(model.parameters(), 0.01)


def compute_loss(model, step):
    generator = torch.Generator().manual_seed(100 * step + dist.get_rank())
    x, y = torch.randn(8, 6, generator=generator), torch.randn(8, 3, generator=generator)
    return (model(x.to(next(model.parameters()).dtype)) - y).square().mean()


def train(model, optimizer, steps):
    for step in steps:
        optimizer.zero_grad()
        compute_loss(model, step).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()


def average(tensor):
    total = tensor.detach().clone()
    dist.all_reduce(total)
    return total / dist.get_world_size()


def assert_same(found, expected, exact=True):
    tolerances = {"atol": 0, "rtol": 0} if exact else {"atol": 2e-6, "rtol": 1e-5}
    torch.testing.assert_close(found.state_dict(), expected.state_dict(), **tolerances)


def assert_replicated(model):
    for each in model.parameters():
        assert torch.equal(each, average(each))


def save(*parts, of_rank_zero=False):
    """Return the state dicts of objects after a trip through a file."""
    file = io.BytesIO()
    torch.save([each.state_dict() for each in parts], file)
    data = [file.getvalue()]
    if of_rank_zero:
        dist.broadcast_object_list(data)
    return torch.load(io.BytesIO(data[0]), weights_only=True)


@contextmanager
def warns(match):
    with pytest.warns(QuorateWarning, match=match) if dist.get_rank() == 0 else nullcontext():
        yield


def train_diloco_by_hand(model, optimizer, steps, period):
    anchor = [each.detach().clone() for each in model.parameters()]
    outer = torch.optim.SGD(anchor, 0.5, momentum=0.8, nesterov=True)
    for step in range(steps):
        train(model, optimizer, [step])
        if (step + 1) % period == 0:
            for before, now in zip(anchor, model.parameters(), strict=True):
                before.grad = average(before - now)
            outer.step()
            for before, now in zip(anchor, model.parameters(), strict=True):
                now.data.copy_(before)
    for each in model.parameters():
        each.data.copy_(average(each))


OUTER = {"name": "momentum", "lr": 0.5, "momentum": 0.8}


@case
def diloco_is_the_papers_also_inside_ddp_and_with_a_context_for_each_epoch():
    expected, optimizer = create()
    train_diloco_by_hand(expected, optimizer, 14, 4)
    for wrapping in ("none", "passed", "hidden", "later", "epochs"):
        model, optimizer = create()
        called = DistributedDataParallel(model) if wrapping in ("passed", "hidden") else model
        for steps in (range(4), range(4, 8), range(8, 14)) if wrapping == "epochs" else [range(14)]:
            given = called if wrapping == "passed" else model
            with quorate.distributed(given, optimizer, "diloco", period=4, outer_optimizer=OUTER):
                train(DistributedDataParallel(model) if wrapping == "later" else called, optimizer, steps)
        assert_same(model, expected, exact=False)
        if wrapping == "passed":  # DDP works again
            train(called, torch.optim.SGD(model.parameters(), 0.1), range(2))
            assert_replicated(model)


@case
def dtypes_storage_frozen_parameters_and_generator_stay():
    model, _ = create()
    model[0].bfloat16().requires_grad_(False)
    model[2].register_forward_pre_hook(lambda _, args: args[0].float())
    model[3].bias.data = model[3].bias.data.bfloat16()
    model[3].forward = lambda x: x @ model[3].weight.T + model[3].bias
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    before = [(each.dtype, each.data_ptr(), each.untyped_storage().nbytes()) for each in model.parameters()]
    frozen, state = model[0].weight.clone(), torch.get_rng_state()
    with quorate.distributed(model, optimizer, "diloco", period=2, codec="sign"):
        train(model, optimizer, range(6))
        assert before == [(each.dtype, each.data_ptr(), each.untyped_storage().nbytes()) for each in model.parameters()]
    assert torch.equal(model[0].weight, frozen)
    assert torch.equal(torch.get_rng_state(), state)
    assert all(type(each.grad) in (torch.Tensor, type(None)) for each in model.parameters())
    assert_replicated(model)


@case
def layers_that_are_frozen_later_stay_and_new_groups_join():
    model, _ = create()
    model[0].requires_grad_(False)
    optimizer = torch.optim.AdamW(model[3].parameters(), 0.01)
    with quorate.distributed(model, optimizer, "diloco", period=2):
        train(model, optimizer, range(4))
        first = model[0].weight.clone()
        optimizer.add_param_group({"params": model[0].requires_grad_().parameters()})
        with warns("more parameters are trained from step 5"):
            train(model, optimizer, range(4, 8))
        assert_replicated(model)
        assert not torch.equal(model[0].weight, first)
        last = model[3].requires_grad_(False).weight.clone()
        train(model, optimizer, range(8, 12))
    assert torch.equal(model[3].weight, last)


class Wrapper:
    def __init__(self, optimizer):
        self.optimizer, self.step, self.zero_grad = optimizer, optimizer.step, optimizer.zero_grad


@case
def several_optimizers_and_parameters_outside_the_model_are_trained_as_by_ddp():
    def run(with_ddp):
        model, _ = create(norm=True)
        scale = nn.Parameter(torch.ones(()))
        matrices, others = (
            [each for each in model.parameters() if (each.dim() == 2) == kind] for kind in (True, False)
        )
        optimizers = [torch.optim.AdamW(matrices, 0.01), Wrapper(torch.optim.SGD([*others, scale], 0.1))]
        called = DistributedDataParallel(model) if with_ddp else model
        with nullcontext() if with_ddp else quorate.distributed(model, optimizers):
            for step in range(5):
                (compute_loss(called, step) * scale).backward()
                if with_ddp:
                    scale.grad = average(scale.grad)
                model[0].weight.grad.data.clamp_(-0.01, 0.01)
                nn.utils.clip_grad_norm_(model.parameters(), 0.1)
                for each in optimizers:
                    each.step()
                    each.zero_grad()
                model[3].weight.data.clamp_(-0.3, 0.3)
        return [*model.parameters(), scale]

    torch.testing.assert_close(run(False), run(True))


class Experts(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.unused = nn.Parameter(torch.ones(2))
        self.experts = nn.ModuleList(nn.Linear(6, 3) for _ in range(3))
        self.choice = 0

    def forward(self, x):
        self.choice += 1 + dist.get_rank()
        return self.experts[self.choice % 3](x)


@case
def gradients_that_only_other_workers_have_are_unscaled_and_clipped_as_by_ddp():
    def run(with_ddp, scales):
        model = Experts()
        optimizer = torch.optim.SGD(model.parameters(), 0.1, weight_decay=0.1)
        scaler = torch.amp.GradScaler("cpu", init_scale=64.0, enabled=scales)
        called = DistributedDataParallel(model, find_unused_parameters=True) if with_ddp else model
        with nullcontext() if with_ddp else quorate.distributed(model, optimizer):
            for step in range(4):
                optimizer.zero_grad(set_to_none=step < 3)
                for _ in range(1 + step // 2):
                    scaler.scale(compute_loss(called, step)).backward()
                if not scales:
                    nn.utils.clip_grad_norm_(model.parameters(), 0.1)
                scaler.step(optimizer)
                scaler.update()
        assert model.unused.grad is None
        return model

    for scales in (False, True):
        assert_same(run(False, scales), run(True, scales), exact=False)


@case
def sparse_gradients_are_unscaled_as_by_ddp():
    def run(with_ddp):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Embedding(9, 4, sparse=True), nn.Linear(4, 1))
        optimizer, scaler = torch.optim.SGD(model.parameters(), 0.1), torch.amp.GradScaler("cpu", init_scale=64.0)
        called = DistributedDataParallel(model) if with_ddp else model
        with nullcontext() if with_ddp else quorate.distributed(model, optimizer):
            for step in range(3):
                optimizer.zero_grad()
                for _ in range(1 + step % 2):
                    scaler.scale(called(torch.tensor([step, 4 + dist.get_rank()])).square().mean()).backward()
                scaler.step(optimizer)
                scaler.update()
        return model

    assert_same(run(False), run(True), exact=False)


SETTINGS = (
    ("diloco", {"period": 4}),
    ("diloco", {"period": 2, "fragments": 2, "codec": {"name": "top_k", "ratio": 0.3}}),
    ("local_sgd", {"period": 4}),
    ("local_sgd", {"period": 4, "codec": "power_sgd"}),
    ("synchronous_sgd", {"codec": ["error_feedback", {"name": "random_k", "ratio": 0.5}]}),
    ("synchronous_sgd", {}),
)


@case
def checkpoints_and_validation_change_nothing_and_resume_exactly():
    for program, settings in SETTINGS:
        expected, optimizer = create(norm=True)
        with quorate.distributed(expected, optimizer, program, **settings):
            train(expected, optimizer, range(13))

        model, optimizer = create(norm=True)
        with quorate.distributed(model, optimizer, program, **settings) as loop:
            train(model, optimizer, range(7))
            mean, own, explicit = average(model[0].weight), save(model, optimizer), save(loop)
            with loop.averaged():
                torch.testing.assert_close(model[0].weight, mean)
                mixed = [*save(model, of_rank_zero=True), *save(optimizer)]
            with loop.checkpoint():
                whole = save(model, optimizer, loop, of_rank_zero=True)
            train(model, optimizer, range(7, 13))
        assert_same(model, expected)
        if "codec" not in settings:
            torch.testing.assert_close(whole[0]["0.weight"], mean)

        for saved, when in ((own, "before"), (mixed, "before"), (mixed, "within"), (mixed, "reversed")):
            (model, optimizer), saved = (
                create(norm=True, seed=5),
                copy.deepcopy(saved),
            )  # optimizers keep what they load
            if when == "before":
                model.load_state_dict(saved[0])
                optimizer.load_state_dict(saved[1])
            with quorate.distributed(model, optimizer, program, **settings):
                for number in {"before": (), "within": (0, 1), "reversed": (1, 0)}[when]:
                    (model, optimizer)[number].load_state_dict(saved[number])
                train(model, optimizer, range(7, 13))
            assert_same(model, expected)

        model, optimizer = create(norm=True, seed=5)
        with quorate.distributed(model, optimizer, program, **settings) as loop:
            train(model, optimizer, range(3))
            model.load_state_dict(whole[0])
            loop.load_state_dict(explicit[0])
            train(model, optimizer, range(7, 13))
        assert loop.steps == 13
        assert_same(model, expected)


@case
def one_file_resumes_with_the_average_and_the_optimizer_of_rank_0():
    for program in ("diloco", "local_sgd"):
        expected, optimizer = create(norm=True)
        with quorate.distributed(expected, optimizer, program, period=4) as loop:
            train(expected, optimizer, range(7))
            with loop.checkpoint():
                saved = save(expected, optimizer, of_rank_zero=True)
            loop.synchronize()
            for each in (tensor for state in optimizer.state.values() for tensor in state.values()):
                dist.broadcast(each, 0)
            train(expected, optimizer, range(7, 13))
        model, optimizer = create(norm=True, seed=5)
        model.load_state_dict(saved[0])
        optimizer.load_state_dict(saved[1])
        with quorate.distributed(model, optimizer, program, period=4):
            train(model, optimizer, range(7, 13))
        assert_same(model, expected)


@case
def states_that_do_not_fit_are_reported():
    model, optimizer = create()
    with quorate.distributed(model, optimizer, "diloco", period=2) as loop:
        train(model, optimizer, range(3))
        saved = save(model, optimizer, loop, of_rank_zero=True)
    for loads_model, program, message in (
        (True, "diloco", "lacks the local state of some processes"),
        (False, "diloco", "not those that it was saved with"),
        (True, "local_sgd", "program = diloco, and the loop has local_sgd"),
    ):
        model, optimizer = create()
        optimizer.load_state_dict(saved[1])
        if loads_model:
            model.load_state_dict(saved[0])
        with warns(message), quorate.distributed(model, optimizer, program, period=2) as loop:
            train(model, optimizer, range(3, 6))
            if program == "local_sgd":
                with pytest.raises(QuorateError, match="does not belong to this loop"):
                    loop.load_state_dict(saved[2])
                with pytest.raises(QuorateError, match="not the state of a loop"):
                    loop.load_state_dict(saved[1])
        assert_replicated(model)


@case
def auto_and_overlap_resume():
    for program, settings in (
        ("auto", {}),
        ("diloco", {"period": 4, "overlap": 2}),
        ("local_sgd", {"period": 4, "overlap": 2}),
    ):
        model, optimizer = create()
        with quorate.distributed(model, optimizer, program, **settings) as loop:
            train(model, optimizer, range(9))
            saved = save(model, optimizer)
            train(model, optimizer, range(9, 12))
        model, optimizer = create()
        with quorate.distributed(model, optimizer, program, **settings) as loop:
            model.load_state_dict(saved[0])
            with warns("overlapped") if settings else nullcontext():
                optimizer.load_state_dict(saved[1])
            train(model, optimizer, range(9, 20))
        assert loop.steps == 20
        assert_replicated(model)


@case
def synchronize_averages_at_once():
    model, optimizer = create(norm=True)
    with quorate.distributed(model, optimizer, "local_sgd", period=100) as loop:
        torch.save(copy.deepcopy(model), io.BytesIO())
        train(model, optimizer, range(3))
        expected = {name: average(each.float()) for name, each in model.state_dict().items()}
        loop.synchronize()
        torch.testing.assert_close(dict(model.state_dict()), expected, check_dtype=False)
        with loop.averaged(), pytest.raises(QuorateError, match="would be undone"):
            train(model, optimizer, [3])


@case
def a_step_that_one_scaler_skips_leaves_the_workers_in_step():
    model, optimizer = create()
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    with quorate.distributed(model, optimizer, "local_sgd", period=2):
        for step in range(4):
            optimizer.zero_grad()
            scaler.scale(compute_loss(model, step) * (torch.inf if (step, dist.get_rank()) == (1, 1) else 1)).backward()
            scaler.step(optimizer)
            scaler.update()
            if step % 2:
                assert_replicated(model)  # by a collective of the script's own
    assert model[0].weight.isfinite().all()


@case
def equal_batches_are_reported_although_dropout_differs():
    torch.manual_seed(dist.get_rank())
    model = nn.Sequential(nn.Dropout(), nn.Linear(20, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with warns("the same first batch"), quorate.distributed(model, optimizer):
        model(torch.ones(4, 20)).sum().backward()
        optimizer.step()


@case
def a_head_trains_as_if_the_rest_were_frozen():
    def run(is_frozen):
        model, _ = create()
        model[:3].requires_grad_(not is_frozen)
        optimizer = torch.optim.SGD(model[3].parameters(), 0.1)
        with quorate.distributed(model, optimizer):
            for step in range(4):
                optimizer.zero_grad()
                compute_loss(model, step).backward()
                optimizer.step()
        return model

    assert_same(run(False), run(True))


@case
def a_clipped_norm_with_gradients_that_are_not_exchanged_is_refused():
    model, _ = create()
    optimizer = torch.optim.SGD(model[3].parameters(), 0.1)
    with pytest.raises(QuorateError, match="clip only the optimizer"), quorate.distributed(model, optimizer):
        train(model, optimizer, range(12))


@case
def split_batches_are_those_of_one_process_or_of_the_sampler():
    model, optimizer = create()
    loader, sampler = DataLoader(range(20), 8, shuffle=True), DistributedSampler(range(20))
    divided = DataLoader(range(20), 4, sampler=sampler)
    torch.manual_seed(0)
    expected = [batch.tolist() for _ in range(3) for batch in loader]
    torch.manual_seed(dist.get_rank())
    with quorate.distributed(model, optimizer):
        found = [None, None]
        dist.all_gather_object(found, [each.tolist() for _ in range(3) for each in quorate.split_batches(loader)])
        assert [first + second for first, second in zip(*found, strict=True)] == expected
        for epoch in range(2):
            split = quorate.split_batches(divided)
            split.sampler.set_epoch(epoch)
            assert [each.tolist() for each in split] == [each.tolist() for each in divided]


@case
def split_batches_keep_the_effect_of_class_weights():
    draws = torch.Generator().manual_seed(0)
    rows = TensorDataset(torch.randn(23, 3, generator=draws), (torch.arange(23) % 7 == 0).long())
    criterion = nn.CrossEntropyLoss(torch.tensor([1.0, 9.0]))

    def run(program):
        model = nn.Linear(3, 2, bias=False)
        optimizer = torch.optim.SGD([nn.init.zeros_(model.weight)], 0.1)
        with quorate.distributed(model, optimizer, program) if program else nullcontext():
            for x, y in quorate.split_batches(DataLoader(rows, 11)):
                optimizer.zero_grad()
                criterion(model(x), y).backward()
                optimizer.step()
        return model.weight

    torch.testing.assert_close(run("synchronous_sgd"), run(None))


@case
def an_error_leaves_the_group_and_the_optimizer_usable():
    model, optimizer = create()
    with pytest.raises(TypeError), quorate.distributed(model, optimizer, "diloco", period=2):
        train(model, optimizer, [0, 1, 2, None])
    train(model, optimizer, range(dist.get_rank() + 1))
    assert "quorate" not in optimizer.state_dict()["param_groups"][0]
    dist.barrier()


@case
def a_loop_works_after_an_error_that_only_one_process_had_at_the_end():
    model, optimizer = create()
    with pytest.raises(KeyError), quorate.distributed(model, optimizer) as loop:  # noqa: PT012
        if dist.get_rank():  # stands for a wait that has failed
            loop._node._watch_peers = lambda *_: {}["failed"]
        else:
            raise KeyError
    with quorate.distributed(model, optimizer, timeout=20):
        train(model, optimizer, range(2))
    assert_replicated(model)


def main():
    torch.set_num_threads(1)
    warnings.simplefilter("error", QuorateWarning)
    accept_own_models()
    dist.init_process_group("gloo")
    for function in CASES:
        if function.__name__ in sys.argv[1:] or not sys.argv[1:]:
            function()
    dist.destroy_process_group()
    print("passed", flush=True)


if __name__ == "__main__":
    main()
