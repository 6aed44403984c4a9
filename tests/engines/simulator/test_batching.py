from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional

from quorate.core.layout import Layout
from quorate.core.trees import flatten
from quorate.engines.simulator.batching import Batching, Request
from quorate.training.gradient import TaskError
from quorate.training.optimizer import Optimizer, torch_optimizers
from tests.tiny import classes, cnn, mlp, randn, training

MODELS = [(mlp, (6,)), (cnn, (1, 6, 6))]
WORKERS = 6


def task_of(build, shape, dtype, **more):
    return classes(lambda: build(dtype), n=60, shape=shape, dtype=dtype, **more)


def gradients(made, parameters, sizes, *, exact):
    """Compute one gradient per worker, together; `sizes` are those of their batches."""
    batching = Batching(exact=exact)
    requests = [
        Request(made.gradient, (parameters[rank], made.batch(rank, 0, size)), donate=False)
        for rank, size in enumerate(sizes)
    ]
    return batching.run(requests), list(batching.reasons)


def distinct(made, seed=0):
    return [
        made.initial() + 0.1 * randn(made.layout.numel, seed=seed + k).to(made.layout.dtype) for k in range(WORKERS)
    ]


def assert_near(got, wanted, dtype):
    tolerance = {torch.float32: 1e-5, torch.float64: 1e-12}[dtype]
    for (loss, gradient), (slow_loss, slow_gradient) in zip(got, wanted, strict=True):
        assert loss == pytest.approx(slow_loss, rel=tolerance)
        assert (gradient.shape, gradient.dtype) == (slow_gradient.shape, dtype)
        assert (gradient - slow_gradient).norm() <= tolerance * slow_gradient.norm()


def assert_equal(got, wanted):
    for (loss, gradient), (slow_loss, slow_gradient) in zip(got, wanted, strict=True):
        assert loss == slow_loss
        assert torch.equal(gradient, slow_gradient)


def one_by_one(made, parameters, sizes):
    return [made.gradient(parameters[rank], made.batch(rank, 0, size)) for rank, size in enumerate(sizes)]


@pytest.mark.integration
@pytest.mark.parametrize(("build", "shape"), MODELS)
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("shared", [True, False])
@pytest.mark.parametrize("sizes", [[4] * WORKERS, [1, 4, 4, 7, 1, 4]])
@pytest.mark.parametrize("l2", [0.0, 0.5])
def test_one_pass_agrees_with_sequential_computation(build, shape, dtype, shared, sizes, l2):
    made = training(task_of(build, shape, dtype, l2=l2), WORKERS)
    parameters = [made.initial()] * WORKERS if shared else distinct(made)
    got, reasons = gradients(made, parameters, sizes, exact=False)
    assert reasons == []
    assert_near(got, one_by_one(made, parameters, sizes), dtype)


@pytest.mark.integration
@given(seed=st.integers(0, 99), sizes=st.lists(st.integers(1, 10), min_size=WORKERS, max_size=WORKERS))
@settings(deadline=None, max_examples=15)
def test_one_pass_agrees_for_any_sizes(seed, sizes):
    made = training(task_of(mlp, (6,), torch.float64), WORKERS, seed=seed)
    parameters = distinct(made, seed)
    assert_near(gradients(made, parameters, sizes, exact=False)[0], one_by_one(made, parameters, sizes), torch.float64)


@pytest.mark.parametrize(("build", "shape"), MODELS)
def test_many_workers_are_divided_into_chunks(build, shape, monkeypatch):
    made = training(task_of(build, shape, torch.float64), WORKERS)
    parameters, sizes = distinct(made), [3] * WORKERS
    whole = gradients(made, parameters, sizes, exact=False)[0]
    monkeypatch.setattr("quorate.training.batched_gradients._CACHED", 1)
    assert_near(gradients(made, parameters, sizes, exact=False)[0], whole, torch.float64)


@pytest.mark.integration
@pytest.mark.parametrize(("build", "shape"), MODELS)
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_exact_batching_gives_the_bits_of_sequential_computation(build, shape, dtype):
    made = training(task_of(build, shape, dtype), WORKERS)
    parameters, sizes = distinct(made), [4, 4, 5, 4, 4, 4]
    got, reasons = gradients(made, parameters, sizes, exact=True)
    assert_equal(got, one_by_one(made, parameters, sizes))
    assert reasons == []


class Tied(nn.Module):
    """One matrix used twice, and one that is not trained."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second, self.last = nn.Linear(6, 6), nn.Linear(6, 6), nn.Linear(6, 3)
        self.second.weight = self.first.weight
        self.last.weight.requires_grad_(False)

    def forward(self, x):
        return self.last(self.second(torch.tanh(self.first(x))))


def test_models_with_shared_and_frozen_parameters_agree_with_sequential_computation():
    made = training(classes(lambda: Tied().double(), dtype=torch.float64, l2=0.1), WORKERS)
    parameters, sizes = distinct(made), [4] * WORKERS
    got, reasons = gradients(made, parameters, sizes, exact=False)
    assert reasons == []
    assert_near(got, one_by_one(made, parameters, sizes), torch.float64)


def dropping(dtype):
    return nn.Sequential(nn.Linear(6, 20), nn.Dropout(0.5), nn.Linear(20, 3)).to(dtype)


class Branching(nn.Module):
    """Take another way for another input."""

    def __init__(self) -> None:
        super().__init__()
        self.one, self.other = nn.Linear(6, 3), nn.Linear(6, 3)

    def forward(self, x):
        return self.one(x) + self.other(x) if x.sum().item() > 0 else self.one(x) - self.other(x)


class Large(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(30_000, 3))

    def forward(self, x):
        return x.sum(dim=1, keepdim=True) @ self.weight[:1]


@pytest.mark.parametrize(
    ("build", "reason"),
    [
        (lambda: dropping(torch.float32), "the model draws random numbers"),
        (
            Branching,
            "torch.vmap does not support the model: vmap: It looks like you're either (1) calling .item() on a Tensor",
        ),
        (Large, "the model has more than 60,000 parameters"),
    ],
)
def test_models_that_can_not_be_vectorised_are_computed_one_by_one_and_the_reason_is_kept(build, reason):
    made = training(classes(build, n=60), WORKERS)
    parameters, sizes = distinct(made), [4] * WORKERS
    got, reasons = gradients(made, parameters, sizes, exact=False)
    assert len(reasons) == 1
    assert reasons[0].startswith(reason)
    assert_equal(got, one_by_one(made, parameters, sizes))


def test_a_loss_that_is_not_finite_is_the_error_of_its_worker_only():
    def loss(output, y):
        return functional.cross_entropy(output, y) / (output.sum() != 0)

    made = training(classes(loss=loss), WORKERS)
    parameters = distinct(made)
    parameters[4] = torch.zeros_like(parameters[4])
    for exact in (False, True):
        got, _ = gradients(made, parameters, [4] * WORKERS, exact=exact)
        assert [isinstance(each, TaskError) for each in got] == [rank == 4 for rank in range(WORKERS)]
        assert str(got[4]).startswith("the loss is not finite (inf)")


class Lookup(nn.Module):
    """Look samples up, which fails for some of them with an error that is no RuntimeError."""

    def __init__(self) -> None:
        super().__init__()
        self.rows = nn.Embedding(30, 3)

    def forward(self, x):
        return self.rows(x)


def test_a_model_that_fails_for_one_worker_is_the_error_of_that_worker_only():
    task = classes(Lookup, n=60)
    made = training(task, WORKERS)
    made.train.x.copy_(torch.zeros(60, 6))
    index = torch.zeros(60, dtype=torch.long)
    index[made.shards[3]] = 99
    object.__setattr__(made.train, "x", index)
    got, _ = gradients(made, [made.initial()] * WORKERS, ["full"] * WORKERS, exact=False)
    assert [isinstance(each, TaskError) for each in got] == [rank == 3 for rank in range(WORKERS)]
    assert str(got[3]).startswith("the model or its loss failed: IndexError: index out of range in self")


def small_model():
    """A model whose 51 entries fill no vector register evenly."""
    return nn.Sequential(nn.Linear(5, 7, bias=False), nn.Linear(7, 2))


SETTINGS = [
    ("sgd", {"lr": 0.1, "momentum": 0.9, "nesterov": True, "weight_decay": 0.01}),
    ("adam", {"lr": 0.1, "amsgrad": True}),
    ("rmsprop", {"lr": 0.1, "centered": True, "momentum": 0.5}),
]


@pytest.mark.integration
@pytest.mark.parametrize(("name", "settings"), [(name, {}) for name in sorted(torch_optimizers())] + SETTINGS)
@pytest.mark.parametrize("at_once", [1 << 22, 100])
def test_batched_optimizer_updates_equal_sequential_ones_bitwise(name, settings, at_once, monkeypatch):
    monkeypatch.setattr("quorate.engines.simulator.batching._CACHED", at_once)
    layout = Layout.from_module(small_model())
    update = Optimizer(name, settings).update(layout)
    own = [randn(layout.numel, seed=k) for k in range(5)]
    alone = [(parameters.clone(), {}) for parameters in own]
    together = [(parameters, {}) for parameters in own]
    for step in range(4):
        moved = [rank for rank in range(5) if (rank, step) != (2, 1)]  # rank 2 falls a step behind
        gradient = {rank: randn(layout.numel, seed=100 + 10 * step + rank) for rank in moved}
        requests = [Request(update, (together[rank][0], gradient[rank], together[rank][1]), True) for rank in moved]
        for rank, result in zip(moved, Batching(exact=True).run(requests), strict=True):
            together[rank] = result
            alone[rank] = update(alone[rank][0], gradient[rank], alone[rank][1])
    for (parameters, state), (slow_parameters, slow_state) in zip(together, alone, strict=True):
        assert torch.equal(parameters, slow_parameters)
        state, slow_state = flatten(state), flatten(slow_state)
        assert state.keys() == slow_state.keys()
        assert all(torch.equal(state[key], slow_state[key]) for key in state)


@pytest.mark.integration
@given(d=st.integers(1, 70), n=st.integers(2, 6), seed=st.integers(0, 999))
@settings(deadline=None, max_examples=25)
@pytest.mark.parametrize("name", ["sgd", "adam", "adagrad"])
def test_batched_optimizer_updates_are_bitwise_exact_at_any_length(name, d, n, seed):
    """Where a row starts in the stack decides which entries a vector register holds together."""
    update = Optimizer(name).update(Layout.from_module(nn.Linear(d, 1, bias=False)))
    rows, slopes = randn(n, d, seed=seed), randn(n, d, seed=seed + 1)
    requests = [Request(update, (row.clone(), slope, {}), True) for row, slope in zip(rows, slopes, strict=True)]
    for (parameters, _), row, slope in zip(Batching(exact=True).run(requests), rows, slopes, strict=True):
        assert torch.equal(parameters, update(row.clone(), slope, {})[0])


def test_empty_parameters_give_empty_updates():
    update, empty = Optimizer("adam").update(Layout((), 0, torch.float32)), torch.zeros(0)
    results = Batching(exact=True).run([Request(update, (empty, empty, {}), True)] * 2)
    assert [len(parameters) for parameters, _ in results] == [0, 0]


def test_equal_updates_are_computed_once_and_donated_tensors_are_not_written_to():
    update = Optimizer("sgd", {"lr": 0.5}).update(Layout.from_module(nn.Linear(3, 1, bias=False)))
    parameters, gradient = torch.ones(3), torch.ones(3)
    results = Batching(exact=True).run([Request(update, (parameters, gradient, {}), True)] * 4)
    assert all(after is results[0][0] for after, _ in results)
    assert results[0][0].tolist() == [0.5] * 3
    assert parameters.tolist() == [1.0] * 3


def test_other_functions_are_called_in_order_with_copies_of_donated_arguments():
    seen, x = [], torch.ones(2)

    def note(value, tree):
        seen.append(value)
        return value.zero_(), tree["a"].zero_()

    requests = [Request(note, (x, {"a": x}), True), Request(seen.append, ("second",), False)]
    (first, branch), _ = Batching(exact=True).run(requests)
    assert seen[1] == "second"
    assert (first.tolist(), branch.tolist(), x.tolist()) == ([0.0] * 2, [0.0] * 2, [1.0] * 2)


@pytest.mark.parametrize("name", ["sgd", "adafactor"])
def test_updates_with_different_learning_rates_are_not_joined(name):
    made = training(task_of(mlp, (6,), torch.float32), WORKERS)
    choice = Optimizer(name, {"lr": 0.1})
    update, gradient = choice.update(made.layout), randn(made.layout.numel, seed=5)
    factors = [1.0, 0.5, 1.0, 2.0, 0.5, 1.0]
    requests = [
        Request(update, (parameters, gradient, {}, factor), donate=True)
        for parameters, factor in zip(distinct(made), factors, strict=True)
    ]
    together = Batching(exact=True).run(requests)
    for factor, parameters, (got, _) in zip(factors, distinct(made), together, strict=True):
        wanted, _ = update(parameters, gradient, {}, factor)
        assert torch.equal(got, wanted)


def test_a_donated_computation_on_the_same_tensors_runs_once():
    calls = []

    def double(x, state):
        calls.append(1)
        return x.mul_(2), state

    one, other, state = randn(5), randn(5), {"a": randn(2)}
    requests = [Request(double, (x, state), donate=True) for x in (one, other, one, one)]
    results = Batching(exact=True).run(requests)
    assert len(calls) == 2
    assert results[0][0] is results[2][0] is results[3][0]
    assert results[0][0] is not results[1][0]
    assert torch.equal(one, randn(5))  # it works on copies: another worker may hold the same tensor
    Batching(exact=True).run([Request(calls.append, (one,), donate=False)] * 3)
    assert len(calls) == 5


def test_steps_in_16_bits_are_rounded_like_those_of_single_workers():
    layout = Layout.from_module(mlp(torch.bfloat16))
    update = Optimizer("sgd", {"lr": 0.37}).update(layout)
    inputs = [(*randn(2, layout.numel, seed=rank).bfloat16(), {}, 1.0) for rank in range(WORKERS)]
    expected = [parameters.add(gradient, alpha=-0.37) for parameters, gradient, *_ in inputs]
    together = Batching(exact=True).run([Request(update, each, donate=True) for each in inputs])
    torch.testing.assert_close([found for found, _ in together], expected, rtol=0, atol=0)
