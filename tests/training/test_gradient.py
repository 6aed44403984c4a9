from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional

from quorate.core.errors import QuorateWarning
from quorate.core.prng import Rand
from quorate.core.release_rules import RULES_OF_0_9
from quorate.tasks.partitions.iid import iid
from quorate.training.gradient import Batch, TaskError
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training
from tests import emulated_gpu
from tests.tiny import classes, cnn, line_of, mlp, training


def taken(task, *, batch=8, step=0, rank=0, seed=0, made=None):
    made = made or training(task, seed=seed)
    return made.gradient(made.initial(), made.batch(rank, step, batch))


@pytest.mark.parametrize(("build", "shape"), [(mlp, (6,)), (cnn, (1, 6, 6))])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("l2", [0.0, 0.1])
def test_gradient_equals_that_of_plain_backward(build, shape, dtype, l2):
    task = classes(lambda: build(dtype), shape=shape, dtype=dtype, l2=l2)
    made = training(task)
    batch = made.batch(1, 0, 8)
    loss, gradient = made.gradient(made.initial(), batch)
    model = build(dtype)
    made.layout.adopt(nn.ModuleDict({"model": model}), made.initial().clone())
    slow = functional.cross_entropy(model(task.train.x[batch.indices]), task.train.y[batch.indices])
    if l2:
        slow = slow + l2 / 2 * sum(parameter.square().sum() for parameter in model.parameters())
    slow.backward()
    assert loss == slow.item()
    assert torch.equal(gradient, torch.cat([parameter.grad.reshape(-1) for parameter in model.parameters()]))


@pytest.mark.parametrize("build", [mlp, lambda: normalised()])
@pytest.mark.parametrize("decay", [0.0, 0.1])
def test_steps_of_plain_sgd_have_the_bits_of_an_update_by_the_gradient(build, decay):
    made = training(classes(build))
    update = Optimizer("sgd", {"lr": 0.3, "weight_decay": decay}).update(made.layout)
    one, other = made.initial().clone(), made.initial().clone()
    for step in range(4):
        batch = made.batch(1, step, 7)
        loss, gradient = made.gradient(one, batch)
        update(one, gradient, {}, 0.7)
        assert made.gradient.descend(other, batch, 0.3 * 0.7, decay) == loss
        assert torch.equal(one, other)
    assert not torch.equal(one, made.initial())


def test_a_parameter_without_influence_has_gradient_zero():
    class Half(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.used, self.idle = nn.Linear(6, 3), nn.Linear(6, 3)

        def forward(self, x):
            return self.used(x)

    _, gradient = taken(classes(Half))
    assert gradient[:21].abs().sum() > 0
    assert gradient[21:].tolist() == [0.0] * 21


def dropping():
    return nn.Sequential(nn.Linear(6, 50), nn.Dropout(0.5), nn.Linear(50, 3))


@pytest.mark.integration
@given(seed=st.integers(0, 100), rank=st.integers(0, 3), step=st.integers(0, 9))
@settings(deadline=None)
def test_dropout_depends_on_seed_rank_and_step_only(seed, rank, step):
    made = training(classes(dropping))
    parameters, indices = made.initial(), torch.arange(8)

    def at(*place):
        return made.gradient(parameters, Batch(indices, len(indices), ("forward", *place[1:]), Rand(place[0])))[1]

    first = at(seed, rank, step)
    before = torch.get_rng_state()
    for other in [(seed + 1, rank, step), (seed, rank + 1, step), (seed, rank, step + 1)]:
        assert not torch.equal(at(*other), first)
    assert torch.equal(at(seed, rank, step), first)
    assert torch.equal(torch.get_rng_state(), before)


def test_dropout_on_a_gpu_draws_from_the_same_stream_in_each_process(monkeypatch):
    emulated_gpu.install(monkeypatch)
    gradients = []
    for _ in range(2):
        made = Training(classes(dropping), iid, 2, Rand(7), "cuda:0")
        batches = [made.batch(rank, 0, 8)._replace(indices=torch.arange(8)) for rank in (0, 0, 1)]
        gradients += [made.gradient(made.initial(), batch)[1] for batch in batches]
        torch.rand(3, device="cuda")  # another process has drawn more before
    same, again, other_rank, *others = gradients
    assert torch.equal(same, again)
    assert torch.equal(same, others[0])
    assert not torch.equal(same, other_rank)


def test_a_stochastic_module_is_recognised_on_the_first_batch():
    for build, stochastic in [(dropping, True), (mlp, False)]:
        made = training(classes(build))
        taken(None, made=made)
        assert made.gradient.stochastic is stochastic


def test_an_evaluation_in_between_changes_nothing():
    made = training(classes(dropping))
    before = taken(None, made=made)
    made.evaluate(made.initial() + 1)
    loss, gradient = taken(None, made=made)
    assert loss == before[0]
    assert torch.equal(gradient, before[1])


def normalised(**settings):
    return nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4, **settings), nn.Linear(4, 3))


def test_the_last_entries_of_a_gradient_are_changes_of_running_statistics():
    made = training(classes(normalised))
    _, gradient = taken(None, made=made)
    model = normalised()
    made.layout.adopt(nn.ModuleDict({"model": model}), made.initial().clone())
    batch = made.batch(0, 0, 8)
    model(made.train.x[batch.indices])
    expected = made.initial() - made.layout.flatten(nn.ModuleDict({"model": model}))
    assert made.layout.buffers == 9
    assert torch.equal(gradient[-9:], expected[-9:])
    assert training(classes(lambda: normalised(track_running_stats=False))).layout.buffers == 0


def test_batch_normalisation_of_vectors_needs_two_samples():
    images = nn.Sequential(nn.Conv2d(1, 2, 3), nn.BatchNorm2d(2), nn.Flatten(), nn.Linear(32, 3))
    assert training(classes(normalised)).smallest_batch == 2
    assert training(classes(lambda: normalised(track_running_stats=False))).smallest_batch == 2
    assert training(classes(lambda: images, shape=(1, 6, 6))).smallest_batch == 1
    assert training(classes()).smallest_batch == 1


def test_a_buffer_that_changes_later_is_refused():
    class Late(nn.Linear):
        def __init__(self):
            super().__init__(6, 3)
            self.register_buffer("calls", torch.zeros(()))
            self.begun = False

        def forward(self, x):
            self.calls += self.begun
            self.begun = True
            return super().forward(x)

    prepared = training(classes(Late))
    prepared.gradient(prepared.initial(), prepared.batch(0, 0, 4))
    with pytest.raises(TaskError, match="changes its buffer `calls` on some batches only"):
        prepared.gradient(prepared.initial(), prepared.batch(0, 1, 4))
    prepared = training(replace(classes(Late), rules=RULES_OF_0_9))
    prepared.gradient(prepared.initial(), prepared.batch(0, 0, 4))
    with pytest.warns(QuorateWarning, match="changes its buffer `calls`, but did not in its first pass"):
        prepared.gradient(prepared.initial(), prepared.batch(0, 1, 4))

    prepared = training(classes(Late))
    prepared.gradient.objective.model.begun = True
    with pytest.raises(TaskError, match="changes its buffer `calls` on some batches only"):
        prepared.gradient(prepared.initial(), prepared.batch(0, 0, 4))


def scalar(output, y):
    return functional.cross_entropy(output, y)


HINT_MEAN = "\nhint: end the loss with `.mean()`"
HINT_KEEP = "\nhint: leave out `.item()`, `.detach()` and `no_grad`"
HINT_LOWER = "\nhint: lower the learning rate, and look for NaN or huge values in the data"


@pytest.mark.integration
@pytest.mark.parametrize(
    ("loss", "says"),
    [
        (
            lambda output, y: functional.cross_entropy(output, y, reduction="none"),
            "the loss must be a scalar tensor, got a tensor of shape (8,)" + HINT_MEAN,
        ),
        (
            lambda output, y: scalar(output, y).reshape(1),
            "the loss must be a scalar tensor, got a tensor of shape (1,)" + HINT_MEAN,
        ),
        (
            lambda output, y: (output > 0).sum(),
            "the loss must be a scalar tensor, got a tensor of shape ()" + HINT_MEAN,
        ),
        (lambda output, y: scalar(output, y).item(), "the loss must be a scalar tensor, got 'float'" + HINT_MEAN),
        (lambda output, y: scalar(output, y) * float("nan"), "the loss is not finite (nan)" + HINT_LOWER),
        (lambda output, y: scalar(output, y) * float("inf"), "the loss is not finite (inf)" + HINT_LOWER),
        (lambda output, y: scalar(output, y) * -float("inf"), "the loss is not finite (-inf)" + HINT_LOWER),
        (
            lambda output, y: scalar(output, y).detach(),
            "the loss does not depend on the model's parameters" + HINT_KEEP,
        ),
    ],
)
def test_a_loss_without_a_gradient_is_refused(loss, says):
    with pytest.raises(TaskError) as error:
        taken(classes(loss=loss))
    assert str(error.value) == says


def failing(output, y):
    raise KeyError("weights")


def in_place(output, y):
    value = output.exp()
    loss = value.square().mean()
    value.zero_()
    return loss


def test_a_failing_loss_is_reported_with_its_line():
    with pytest.raises(TaskError) as error:
        taken(classes(loss=failing))
    assert str(error.value) == f"the model or its loss failed: KeyError: 'weights' (at {line_of(failing, 'raise')})"
    assert isinstance(error.value.__cause__, KeyError)


def test_a_model_that_does_not_fit_the_data_is_reported():
    with pytest.raises(
        TaskError, match=r"^the model or its loss failed: RuntimeError: .*mat1 and mat2 shapes cannot be multiplied"
    ):
        taken(classes(shape=(7,)))


def test_a_failing_backward_pass_is_reported():
    with pytest.raises(TaskError, match=r"^the gradient of the loss failed: RuntimeError: .* inplace operation"):
        taken(classes(loss=in_place))
