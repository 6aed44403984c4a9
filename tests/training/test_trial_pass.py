"""Trial passes leave no trace in a model or loss."""

import random
from collections import Counter, deque
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

import quorate
from quorate.core.errors import QuorateError
from quorate.core.memory import stand_in_for_larger
from quorate.core.prng import Rand
from quorate.runs.recipe.given import build_recipe
from quorate.runs.self_check import SelfCheckError, run_self_check
from quorate.tasks import Data, Task
from quorate.tasks.partitions.iid import iid
from quorate.training.allocations import Allocations
from quorate.training.training import Training
from quorate.training.trial_pass import isolate
from tests.runs.check_lines import summary

pytestmark = pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")

GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(8, 4, generator=GENERATOR)
Y = torch.randint(3, (8,), generator=GENERATOR)
DATA = Data(X, Y)
STEPS = 3
ATTRIBUTES = ("number", "list", "nested", "tensor", "array", "helper", "added", "torch", "numpy", "python")
REGISTERED = ("buffer", "assigned buffer", "frozen")


class Helper:
    passes = 0


class Counting(nn.Module):
    """A layer whose output depends on its number of training passes, which it keeps in each of the given ways."""

    def __init__(self, kinds):
        super().__init__()
        self.kinds = kinds
        self.number = 0
        self.list = []
        self.nested = {"seen": (deque(), Counter(passes=1))}
        self.tensor = torch.zeros((), device="cpu")
        self.array = np.zeros(1)
        self.helper = Helper()
        self.torch = torch.Generator().manual_seed(0)
        self.numpy = np.random.default_rng(0)
        self.python = random.Random(0)
        if "buffer" in kinds:
            self.register_buffer("buffer", torch.zeros(()))
        if "assigned buffer" in kinds:
            self.register_buffer("assigned", torch.zeros(()))
        if "frozen" in kinds:
            self.frozen = nn.Parameter(torch.zeros(()), requires_grad=False)

    def count(self, kind):
        match kind:
            case "number":
                self.number += 1
                return self.number
            case "list":
                self.list.append(None)
                return len(self.list)
            case "nested":
                queue, counter = self.nested["seen"]
                queue.append(None)
                counter["passes"] += 1
                return len(queue) + counter["passes"]
            case "tensor" | "buffer" | "frozen":
                return getattr(self, kind).add_(1).clone()
            case "assigned buffer":
                self.assigned = self.assigned + 1
                return self.assigned
            case "array":
                self.array += 1
                return self.array.item()
            case "helper":
                self.helper.passes += 1
                return self.helper.passes
            case "added":
                self.added = getattr(self, "added", 0) + 1
                return self.added
            case "torch":
                return torch.rand((), generator=self.torch)
        return getattr(self, kind).random()

    def forward(self, x):
        if not self.training:
            return x
        return x * (sum(self.count(kind) for kind in self.kinds) / len(self.kinds))


class CountingLoss(nn.Module):
    def __init__(self, kinds, is_masked=False):
        super().__init__()
        self.counting = Counting(kinds)
        self.is_masked = is_masked

    def forward(self, output, y):
        if output.requires_grad:  # an evaluation is no trial
            output = self.counting(output)
        if not self.is_masked:
            return functional.cross_entropy(output, y)
        kept = (y > 0).float()
        return (functional.cross_entropy(output, y, reduction="none") * kept).sum() / kept.sum()


def make_model(kinds):
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(4, 5), Counting(kinds), nn.Tanh(), nn.Linear(5, 3))


def train_plainly(model, loss):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(STEPS):
        optimizer.zero_grad()
        loss(model(X), Y).backward()
        optimizer.step()
    return model.state_dict()


def make_tables(name="synchronous_sgd", program=None, **tables):
    length = "rounds" if name == "federated" else "steps"
    program = {"name": name, length: STEPS, "batch": 8} | (program or {})
    return {"program": program, "optimizer": {"name": "sgd", "lr": 0.1}, "diagnosis": {"trials": 0}} | tables


@pytest.mark.parametrize("scale", [1, 1e9])
@pytest.mark.parametrize("kind", ATTRIBUTES + REGISTERED)
def test_state_is_restored_after_a_failing_pass(kind, scale):
    layer = Counting([kind])
    with pytest.raises(IndexError), stand_in_for_larger(1 if kind == "array" else scale), isolate(layer):
        layer(X)[len(X)]
    assert torch.equal(layer(X), Counting([kind])(X))


def test_tensors_of_a_large_model_are_not_copied():
    model = nn.Linear(1024, 1024)
    model.register_buffer("table", torch.zeros(1024, 1024))
    model.cache = torch.zeros(1024, 1024)
    with Allocations() as allocations, isolate(model):
        model(torch.ones(1024))
    assert allocations.peak < model.weight.nbytes / 10


def test_unusual_tensors_are_left_alone():
    model = nn.Linear(4, 4)
    model.held = [torch.eye(2).to_sparse(), torch.tensor(torch.nan).expand(3), model(X), torch.ones(1, device="meta")]
    torch.vmap(lambda row: model.held.append(row) or row)(X)
    with isolate(model):
        model.held.clear()
    assert len(model.held) == 5


def test_gradient_adopts_its_parameters_again_after_an_isolation():
    training = Training(Task(partial(nn.Linear, 4, 3), functional.cross_entropy, DATA, DATA), iid, 1, Rand(0))
    zeros = torch.zeros_like(training.initial())
    batch = training.batch(0, 0, "full")
    with isolate(training.gradient.objective):
        training.gradient(zeros, batch)
    assert training.gradient(zeros, batch)[0] == pytest.approx(np.log(3))


def test_counting_labels_and_timing_leave_the_count_at_zero():
    loss = CountingLoss(["number"], is_masked=True)
    training = Training(Task(partial(make_model, ["number"]), loss, DATA, DATA), iid, 2, Rand(0))
    assert training.loss_weights.need_forward
    training.memory[0] = 1e6
    for step in range(2):
        training.count_step(training.initial(), step, "full")
        training.try_gradient(0, step, "full")
        training.divided_batch(0, step, [4, 4], [0, 0])
    assert training.gradient.objective.model[1].number == loss.counting.number == 0


ALL = ATTRIBUTES + REGISTERED
VECTORISED = {"batching": "vectorised"}
RUNS = {
    "synchronous": (1, ALL, make_tables()),
    "without self-check": (1, ALL, make_tables(self_check={"enabled": False})),
    "codec": (1, ATTRIBUTES, make_tables(codec=[{"name": "top_k", "ratio": 1.0}])),
    "vectorised": (2, ["number", "list"], make_tables(simulator=VECTORISED, self_check={"enabled": False})),
    "buffers of two workers": (2, REGISTERED, make_tables()),
    "local": (1, ALL, make_tables("local_sgd")),
    "auto": (1, ALL, make_tables("auto")),
    "server": (2, ALL, make_tables("parameter_server", {"servers": 1, "colocated": False})),
    "federated": (1, ALL, make_tables("federated", simulator=VECTORISED)),
    "private": (1, ["number", "list"], make_tables("federated", privacy={"example_clip_norm": 1e6})),
    "pipeline": (2, ATTRIBUTES, make_tables("pipeline", {"micro_batches": 1})),
    "split": (2, ATTRIBUTES, make_tables("split_learning", {"cut": 2})),
    "sharded": (1, ATTRIBUTES, make_tables("sharded_sgd")),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
def test_counting_model_and_loss_train_as_in_a_plain_loop(name, tmp_path, monkeypatch):
    # The self-check would refuse such a state. Its trials must leave no trace in it all the same.
    monkeypatch.setattr("quorate.runs.self_check.hidden_state.find_changed", lambda *_: [])
    workers, kinds, tables = RUNS[name]
    task = Task(partial(make_model, kinds), CountingLoss(kinds), DATA, DATA)
    summary(build_recipe(task, tables | {"workers": workers}))  # `check` uses the same loss
    run = quorate.run(task, simulate=workers, out=tmp_path / "run", **tables)
    torch.testing.assert_close(run.model.state_dict(), train_plainly(make_model(kinds), CountingLoss(kinds)))


@pytest.mark.integration
@pytest.mark.parametrize("kind", ATTRIBUTES)
def test_self_check_names_state_that_workers_would_share(kind):
    task = Task(partial(make_model, [kind]), functional.cross_entropy, DATA, DATA)
    recipe = build_recipe(task, make_tables(workers=1))
    with pytest.raises(SelfCheckError, match=rf"changes `1\.{kind}"):
        run_self_check(recipe, 1, recipe.training(1, None), simulated=True)


@pytest.mark.integration
def test_pipeline_refuses_a_count_that_tracing_would_make_constant(tmp_path):
    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.first = nn.Linear(4, 4)
            self.last = nn.Linear(4, 3)
            self.passes = 1

        def forward(self, x):
            x = self.first(x) * self.passes
            self.passes += self.training
            return self.last(x)

    task = Task(Model, functional.cross_entropy, DATA, DATA)
    with pytest.raises(QuorateError, match="changes `passes`"):
        quorate.run(task, simulate=2, out=tmp_path / "run", **make_tables("pipeline", {"micro_batches": 1}))
