"""What a recipe's step asks of the emulated GPU, and its values beside those of a plain loop."""

import copy
from dataclasses import replace
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils import parameters_to_vector

from quorate.core.errors import Diverged, RecipeError
from quorate.core.layout import Layout
from quorate.core.missing_gradients import find_marked, set_marks
from quorate.core.settings import TrainingSettings
from quorate.core.trees import map_tree
from quorate.engines.processes.coroutines import drive
from quorate.engines.processes.real_rank import RealRank
from quorate.engines.trace import Trace
from quorate.training import optimizer as optimizers
from quorate.training.optimizer import Optimizer
from tests import emulated_gpu
from tests.tiny import classes, training

pytestmark = pytest.mark.integration


@pytest.fixture
def gpu(monkeypatch):
    emulated_gpu.install(monkeypatch)


def prepare(device="cuda", loss=functional.cross_entropy, **settings):
    """Return a prepared task, and a copy of its model on the CPU."""
    made = training(replace(classes(loss=loss), training=TrainingSettings(**settings)), size=1)
    model = copy.deepcopy(made.gradient.objective.model)
    made.move_to(device)
    return made, model


def compute(made):
    return made.gradient(made.initial(), made.batch(0, 0, 40)._replace(indices=torch.arange(40)))


@pytest.mark.parametrize("precision", ["float32", "bfloat16", "float16"])
def test_gradient_reads_the_gpu_once_after_the_backward_pass(precision, gpu):
    made, model = prepare(precision=precision)
    compute(made)
    before_backward = []
    with emulated_gpu.record_host_reads() as reads:
        next(made.gradient.objective.parameters()).register_hook(lambda _: before_backward.append(len(reads)))
        loss, gradient = compute(made)
    assert (before_backward, len(reads)) == ([0], 1)

    data = made.task.train
    with torch.autocast("cpu", getattr(torch, precision), enabled=precision != "float32"):
        expected = functional.cross_entropy(model(data.x), data.y)
    (expected * 1024).backward()
    assert loss == expected.item()
    assert torch.equal(gradient.cpu(), parameters_to_vector(each.grad for each in model.parameters()) / 1024)
    assert made.evaluate(made.initial())["test_loss"] == pytest.approx(loss, rel=1e-6)


def test_float16_overflow_on_a_gpu_is_repeated_with_a_smaller_scale(gpu):
    made, _ = prepare(precision="float16", loss_scale=2.0**24)
    torch.testing.assert_close(compute(made)[1].cpu(), compute(prepare("cpu")[0])[1], atol=1e-3, rtol=0)


@pytest.mark.parametrize("precision", ["float32", "float16"])
def test_loss_that_is_not_finite_stops_a_gpu(precision, gpu):
    made, _ = prepare(loss=lambda output, y: output.mean() / 0, precision=precision)
    with pytest.raises(Diverged):
        compute(made)


def test_tf32_is_allowed_in_both_passes_and_nowhere_else(gpu):
    made, _ = prepare(precision="tf32")
    allowed = []

    def record(*_):
        allowed.append(torch.backends.cuda.matmul.allow_tf32)

    made.gradient.objective.model.register_forward_hook(record)
    next(made.gradient.objective.parameters()).register_hook(record)
    compute(made)
    record()
    assert allowed == [True, True, False]


def test_marks_are_set_on_a_gpu_without_a_host_read(gpu):
    layout = Layout.from_module(nn.Linear(2, 2))
    gradient = torch.full((6,), -0.0, device="cuda")
    with emulated_gpu.record_host_reads() as reads:
        set_marks(layout, gradient, ["bias"])
    assert not reads
    assert find_marked(layout, gradient) == {"bias"}


def test_real_rank_does_not_synchronise_for_gradient_or_update(gpu, monkeypatch):
    waits = []
    monkeypatch.setattr("quorate.engines.processes.real_rank.finish", waits.append)
    made, _ = prepare()
    node = RealRank(None, Trace(1))
    node.rank = 0
    node.now = float

    async def step():
        _, gradient = await node.compute(made.gradient, made.initial(), made.batch(0, 0, 8))
        await node.compute(Optimizer("adam").update(made.layout), made.initial().clone(), gradient, {}, donate=True)
        assert not waits
        await node.compute(torch.neg, gradient)

    drive(step())
    assert len(waits) == 1


@pytest.mark.parametrize(("clip_norm", "most", "count"), [(None, 1000, 1), (None, 40, 2), (0.1, 1000, 1), (0.1, 40, 2)])
def test_gpu_updates_in_large_pieces_as_torch_does(clip_norm, most, count, gpu, monkeypatch):
    monkeypatch.setattr(optimizers, "_PIECE", 4)
    monkeypatch.setattr(optimizers, "_GPU_PIECE", most)
    monkeypatch.setattr(optimizers, "is_large", lambda _: True)
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(4)))
    plain = torch.optim.AdamW(model.parameters())
    update = Optimizer("adamw", clip_norm=clip_norm).update(Layout.from_module(model))
    parameters = parameters_to_vector(model.parameters()).detach().to("cuda")
    built = []
    build = Optimizer.build
    monkeypatch.setattr(Optimizer, "build", lambda *given: built.append(1) or build(*given))
    state = {}
    for step in range(3):
        built.clear()
        plain.zero_grad()
        model(torch.randn(5, 4)).square().sum().backward()
        gradient = parameters_to_vector(each.grad for each in model.parameters()).to("cuda")
        if step == 1:  # as from a checkpoint
            state = map_tree(lambda tensor: tensor.to("cuda"), state)
        with emulated_gpu.record_host_reads() as reads:
            parameters, state = update(parameters, gradient, state)
        nn.utils.clip_grad_norm_(model.parameters(), clip_norm or float("inf"))
        plain.step()
    assert (len(built), len(reads)) == (count, 1)
    torch.testing.assert_close(parameters.cpu(), parameters_to_vector(model.parameters()).detach(), atol=1e-7, rtol=0)


def test_batches_reach_the_gpu_from_pinned_memory(gpu, monkeypatch):
    made, _ = prepare()
    pinned = []
    monkeypatch.setattr(torch.Tensor, "pin_memory", lambda tensor: pinned.append(tensor.shape) or tensor.clone())
    x, y = made.train.take(torch.arange(3), made.rand)
    assert pinned == [x.shape, y.shape]


def test_model_is_compiled_once_and_only_for_training_steps(monkeypatch):
    torch.compiler.reset()  # it remembers, for the whole process, the functions that it has skipped
    graphs = []
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=lambda graph, _: graphs.append(1) or graph))
    made, model = prepare("cpu", compile=True)
    made.try_gradient(0, 0, 8)
    made.evaluate(made.initial())
    assert not graphs
    data = made.task.train
    parameters = made.initial()
    for step in range(2):
        parameters = parameters - made.gradient(parameters, made.batch(0, step, "full"))[1]
        model.zero_grad()
        functional.cross_entropy(model(data.x), data.y).backward()
        torch.optim.SGD(model.parameters(), lr=1).step()
    assert len(graphs) == 1
    torch.testing.assert_close(parameters, parameters_to_vector(model.parameters()).detach())


def test_compile_is_refused_with_activation_checkpoints():
    with pytest.raises(RecipeError, match="`compile` can't be combined"):
        prepare("cpu", compile=True, checkpoint_activations=("Linear",))


def test_default_of_compile_is_not_stored():
    assert "compile" not in TrainingSettings().model_dump()
