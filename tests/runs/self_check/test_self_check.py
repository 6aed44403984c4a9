"""The self-check notices what differs from a plain loop, and changes nothing else."""

import copy
import json
import random
from contextlib import nullcontext
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

import quorate
from quorate.core.errors import QuorateWarning
from quorate.core.release_rules import RULES_OF_0_9
from quorate.runs.recipe.given import build_recipe
from quorate.runs.report import additions, run_record
from quorate.runs.self_check import SelfCheckError, run_self_check
from quorate.runs.self_check.hidden_state import UntrainedOriginal
from quorate.tasks import Data, Task
from tests.runs.check_lines import summary

GENERATOR = torch.Generator().manual_seed(0)
X, Y = torch.randn(16, 6, generator=GENERATOR), torch.randint(3, (16,), generator=GENERATOR)
SYNCHRONOUS = {"name": "synchronous_sgd", "steps": 3, "batch": "full"}
FEDERATED = {"name": "federated", "rounds": 1, "batch": 8}
PRIVATE = {"program": FEDERATED, "privacy": {"example_clip_norm": 1.0}}
PIPELINE = {"name": "pipeline", "steps": 1, "batch": 8, "micro_batches": 2}


def make_mlp(*between):
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(6, 64), *between, nn.ReLU(), nn.Linear(64, 3))


def coupled_loss(output, y):
    """The root of a mean is no mean."""
    return ((output - 3 * y[:, None]) ** 2).mean().sqrt()


def make_task(model=make_mlp, loss=functional.cross_entropy, data=None):
    data = Data(X, Y) if data is None else data
    return Task(model, loss, data, data)


def make_tables(program=SYNCHRONOUS, **tables):
    return {"program": program, "optimizer": {"name": "sgd", "lr": 0.1}, "diagnosis": {"trials": 0}} | tables


def check(task, workers=1, **tables):
    recipe = build_recipe(task, make_tables(workers=workers, **tables))
    return run_self_check(recipe, workers, recipe.training(workers, None, divided=True), simulated=True)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("workers", "tables", "compared"),
    [
        (1, {}, "flat parameters"),
        (1, {"training": {"accumulate": 4}}, "gradient accumulation"),
        (2, {}, "the workers of synchronous_sgd"),
        (2, {"simulator": {"batching": "vectorised"}}, "vectorised workers"),
        (2, {"program": FEDERATED, "simulator": {"batching": "vectorised"}}, "hand-written passes"),
        (2, {"program": FEDERATED, "privacy": {"example_clip_norm": 1.0}}, "the per-example gradients of DP-SGD"),
        (2, {"program": PIPELINE}, "the divided model of pipeline"),
        (2, {"program": PIPELINE, "mesh": {"within": 2}}, "the divided model of pipeline"),
        (2, {"program": SYNCHRONOUS | {"name": "sharded_sgd"}}, "the workers of sharded_sgd"),
        (2, {"program": SYNCHRONOUS | {"name": "split_learning"}}, "the divided model of split_learning"),
    ],
)
def test_each_path_is_compared(workers, tables, compared):
    _, findings, is_changed = check(make_task(), workers, **tables)
    assert findings.equal[compared] < 1e-5
    assert (findings.warnings, findings.notes, is_changed) == ([], [], False)


@pytest.mark.integration
def test_a_loss_that_couples_samples_is_computed_on_the_whole_batch(tmp_path):
    with pytest.warns(QuorateWarning, match="with gradient accumulation, a step differs .* computed as a whole"):
        run = quorate.run(
            make_task(loss=coupled_loss), simulate=1, out=tmp_path / "run", **make_tables(training={"accumulate": 4})
        )
    model = make_mlp()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(3):
        optimizer.zero_grad()
        coupled_loss(model(X), Y).backward()
        optimizer.step()
    torch.testing.assert_close(run.model.state_dict(), model.state_dict())
    assert '"accumulation"' in (tmp_path / "run" / "recipe.toml").read_text()
    assert json.loads((tmp_path / "run" / "run.json").read_text())["self_check"]["samples"] == 4
    assert "computed as a whole" in "".join(additions.tables(run_record.load(tmp_path / "run")))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("tables", "words"),
    [({}, "each worker computes the loss of its own samples"), (PRIVATE, "DP-SGD averages the losses of single")],
)
def test_sample_coupling_loss_is_refused_with_several_workers_or_dp_sgd_unless_the_run_is_stored(tables, words):
    with pytest.raises(SelfCheckError, match=words):
        check(make_task(loss=coupled_loss), 2, **tables)
    recipe = build_recipe(make_task(loss=coupled_loss), make_tables(workers=2, **tables))
    stored = replace(recipe, run_rules=RULES_OF_0_9)
    (warning,) = run_self_check(stored, 2, stored.training(2, None), simulated=True).findings.warnings
    assert words in warning


@pytest.mark.integration
def test_dp_sgd_takes_a_known_or_declared_loss_of_one_example():
    def declared(output, y):
        return coupled_loss(output, y)

    declared.of_example = coupled_loss
    for loss in (declared, nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 9.0])), nn.CrossEntropyLoss(ignore_index=1)):
        assert not check(make_task(loss=loss), 2, **PRIVATE).findings.warnings


@pytest.mark.integration
def test_a_pipeline_refuses_such_a_loss_and_so_does_check():
    recipe = build_recipe(make_task(loss=coupled_loss), make_tables(PIPELINE, workers=2))
    with pytest.raises(SelfCheckError, match="not a mean over the samples") as raised:
        summary(recipe)
    assert "micro_batches = 1" in raised.value.hint
    assert check(make_task(loss=coupled_loss), 2, program=PIPELINE | {"micro_batches": 1}).findings.equal
    findings = check(make_task(loss=coupled_loss), 2, program=PIPELINE, self_check={"enabled": False}).findings
    assert findings.describe() == ["nothing was compared with plain PyTorch: [self_check] is turned off"]


def test_client_refuses_when_a_fallback_would_be_needed():
    recipe = build_recipe(make_task(loss=coupled_loss), make_tables(FEDERATED, workers=1, training={"accumulate": 2}))
    with pytest.raises(SelfCheckError) as raised:
        run_self_check(recipe, 1, recipe.training(1, None), simulated=False, may_change=False)
    assert 'plain = ["accumulation"]' in raised.value.hint


@pytest.mark.parametrize("program", [SYNCHRONOUS, FEDERATED])
def test_a_layer_with_a_hook_on_its_gradient_is_not_computed_wrongly_side_by_side(program):
    def make_model():
        model = make_mlp()
        model[0].weight.register_hook(lambda gradient: gradient * 0)
        return model

    recipe, findings, _ = check(make_task(make_model), 2, program=program, simulator={"batching": "vectorised"})
    is_side_by_side = {"vectorised workers", "hand-written passes"} & findings.equal.keys()
    assert recipe.is_exact(2) or not is_side_by_side


def test_a_fault_of_the_flat_gradient_is_refused(monkeypatch):
    from quorate.training.gradient import Gradient

    compute = Gradient.__call__

    def without_last_bias(self, parameters, batch):
        loss, gradient = compute(self, parameters, batch)
        gradient[-3:] = 0
        return loss, gradient

    monkeypatch.setattr(Gradient, "__call__", without_last_bias)
    with pytest.raises(SelfCheckError, match="with flat parameters, a step differs"):
        check(make_task())


@pytest.mark.integration
def test_dropout_and_batch_normalisation_raise_no_alarm():
    class Recurrent(nn.Module):
        def __init__(self):
            super().__init__()
            self.lstm, self.mlp = nn.LSTM(6, 6, 2, dropout=0.5, batch_first=True), make_mlp(nn.BatchNorm1d(64))
            self.attention = nn.TransformerEncoderLayer(6, 2, 8, dropout=0.5, batch_first=True)

        def forward(self, x):
            x = self.attention(self.lstm(x[:, None].expand(-1, 3, -1))[0])
            return self.mlp(functional.scaled_dot_product_attention(x, x, x, dropout_p=0.5)[:, 0])

    findings = check(make_task(Recurrent), 2, training={"accumulate": 2}).findings
    assert list(findings.equal) == ["flat parameters", "gradient accumulation", "the workers of synchronous_sgd"]
    assert (findings.warnings, len(findings.notes)) == ([], 1)


class Noisy(nn.Module):
    """Draws from all global generators, and keeps state in every way."""

    def __init__(self):
        super().__init__()
        self.mlp, self.calls, self.seen = make_mlp(nn.BatchNorm1d(64)), 0, []

    def forward(self, x):
        self.calls += 1
        self.seen.append(len(x))
        self.last = x
        return self.mlp(x + torch.randn_like(x) + np.random.rand() + random.random())


def test_the_check_of_a_random_model_says_what_it_could_not_compare_and_leaves_no_trace():
    recipe = build_recipe(make_task(Noisy), make_tables())
    training = recipe.training(2, None)
    model, initial = training.gradient.objective.model, training.initial().clone()
    before = copy.deepcopy(model.state_dict()), model.calls, list(model.seen)
    generators = torch.get_rng_state(), np.random.get_state()[1].copy(), random.getstate()
    findings = run_self_check(recipe, 2, training, simulated=True).findings
    assert list(findings.equal) == ["flat parameters"]
    assert "not compared with the workers of synchronous_sgd: the model or its data draw" in findings.notes[0]
    torch.testing.assert_close(model.state_dict(), before[0], rtol=0, atol=0)
    assert (model.calls, model.seen, hasattr(model, "last")) == (*before[1:], False)
    assert all(each.grad is None for each in model.parameters())
    assert torch.equal(training.initial(), initial)
    assert torch.equal(torch.get_rng_state(), generators[0])
    assert (np.random.get_state()[1] == generators[1]).all()
    assert random.getstate() == generators[2]


@pytest.mark.parametrize(("workers", "batch", "accumulate"), [(1, 1, 1), (1, 8, 1), (1, 4, 4), (2, 1, 1), (2, 8, 2)])
def test_it_costs_at_most_two_steps_and_builds_no_second_model(workers, batch, accumulate):
    samples, models = [], []

    def make_model():
        models.append(make_mlp())
        models[-1].register_forward_hook(lambda module, inputs, output: samples.append(len(output)))
        return models[-1]

    tables = make_tables(SYNCHRONOUS | {"batch": batch}, training={"accumulate": accumulate})
    recipe = build_recipe(make_task(make_model), tables)
    training = recipe.training(workers, None)
    samples.clear()
    assert run_self_check(recipe, workers, training, simulated=True).findings.equal
    assert sum(samples) <= 2 * workers * batch
    assert max(samples) <= max(2, batch // accumulate)
    assert len(models) == 1


@pytest.mark.integration
@pytest.mark.parametrize("is_time_first", [False, True])
def test_batches_that_are_augmented_and_padded_are_compared(is_time_first):
    class Augmented(torch.utils.data.Dataset):
        def __len__(self):
            return len(X)

        def __getitem__(self, index):
            return X[index].expand(1 + index % 3, 6) + (0 if is_time_first else torch.randn(6)), Y[index]

    def collate(samples):
        x, y = zip(*samples, strict=True)
        return nn.utils.rnn.pad_sequence(list(x), batch_first=not is_time_first), torch.stack(y)

    def make_model():
        model = make_mlp()
        model.register_forward_pre_hook(lambda module, inputs: inputs[0].sum(0 if is_time_first else 1))
        return model

    loader = torch.utils.data.DataLoader(Augmented(), collate_fn=collate)
    findings = check(make_task(make_model, data=loader), 2, training={"accumulate": 2}).findings
    assert (len(findings.equal), findings.warnings, findings.notes) == (3, [], [])


def test_failing_model_gives_a_note_instead_of_an_error():
    findings = check(make_task(lambda: nn.Linear(5, 3))).findings
    assert findings.notes[0].startswith("nothing was compared with plain PyTorch: RuntimeError")


def test_hard_example_mining_is_named_although_the_halves_agree_by_chance():
    def mine(output, y):
        losses = (output[:, 0] - 10 * y) ** 2
        return losses.topk(max(1, len(y) // 2)).values.mean()

    data = Data(X[:8], torch.tensor([-9.0, -8, -2, -1, 1, 2, 8, 9]))
    with pytest.raises(SelfCheckError, match="each worker computes the loss of its own samples"):
        check(make_task(loss=mine, data=data), 2)


SCRIPT = """
import torch
from torch import nn

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(6, 6), nn.Linear(6, 3)
        self.apply_first = {first}

    def forward(self, x):
        return self.last(self.apply_first(x))

torch.manual_seed(0)
model = Net()
train_data = test_data = torch.randn(8, 6), torch.arange(8) % 3

def loss(output, y):
    return nn.functional.cross_entropy(output, y) + {penalty}
"""


@pytest.mark.integration
@pytest.mark.parametrize(
    ("first", "penalty"), [("self.first", "model.first.weight.abs().sum()"), ("lambda x: self.first(x)", "0")]
)
def test_a_loss_that_depends_on_the_original_of_a_copied_module_is_refused(tmp_path, first, penalty):
    script = tmp_path / f"script_{len(first)}.py"
    script.write_text(SCRIPT.format(first=first, penalty=penalty))
    with pytest.raises(UntrainedOriginal, match=r"`first\.weight` of the original"):
        check(make_tables(task={"name": "script", "file": str(script), "loss": "loss"}))


class Perceptual(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(2)
        self.features = nn.Linear(3, 3)

    def forward(self, output, y):
        return functional.cross_entropy(self.features(output), y)


@pytest.mark.integration
def test_parameters_that_are_not_the_models_are_named_unless_they_are_frozen():
    loss = Perceptual()
    with pytest.raises(SelfCheckError, match=r"the loss has the parameter `features\.weight`"):
        check(make_task(loss=loss))
    with pytest.raises(SelfCheckError, match=r"not among `model\.parameters\(\)`, and is not trained"):
        check(make_task(loss=loss.forward))
    assert not check(make_task(loss=loss.requires_grad_(False))).findings.warnings


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["counter", "hidden", "statistics"])
def test_an_attribute_is_named_if_the_next_loss_depends_on_it(kind):
    class Stateful(nn.Module):
        def __init__(self):
            super().__init__()
            self.mlp, self.state = make_mlp(), None if kind == "hidden" else 0
            self.register_buffer("scale", torch.ones(()))

        def forward(self, x):
            self.scale = self.scale * 0.9
            output = self.mlp(x) * self.scale
            if kind == "hidden":
                output = output if self.state is None else output + self.state
                self.state = output.detach().mean(0)
                return output
            self.state += 1
            return output * self.state if kind == "counter" else output

    refusal = pytest.raises(SelfCheckError, match="changes `state`, and the next loss depends")
    with nullcontext() if kind == "statistics" else refusal:
        check(make_task(Stateful))


@pytest.mark.integration
@pytest.mark.parametrize("has_label", [lambda mask: mask.any(), lambda mask: len(mask.nonzero())])
@pytest.mark.parametrize(("workers", "accumulate"), [(1, 4), (2, 1)])
def test_a_term_for_rare_labels_has_its_own_normalizer(tmp_path, has_label, workers, accumulate):
    y = Y.clamp(max=1).index_fill(0, torch.tensor([1, 2, 3]), 2)

    def loss(output, y):
        value, mask = functional.cross_entropy(output, y), y == 2
        return value + (output[mask] - 1).square().mean() if has_label(mask) else value

    tables = make_tables(training={"accumulate": accumulate})
    run = quorate.run(make_task(loss=loss, data=Data(X, y)), simulate=workers, out=tmp_path / "run", **tables)
    model = make_mlp()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(3):
        optimizer.zero_grad()
        loss(model(X), y).backward()
        optimizer.step()
    torch.testing.assert_close(run.model.state_dict(), model.state_dict())


def test_an_evaluation_leaves_the_mode_of_a_loss_alone():
    loss = Perceptual().requires_grad_(False)
    training = build_recipe(make_task(loss=loss), make_tables()).training(1, None)
    training.evaluate(training.initial())
    assert loss.training


@pytest.mark.integration
@pytest.mark.parametrize("classes", [2, 4])
@pytest.mark.parametrize(("workers", "accumulate"), [(1, 4), (2, 1)])
def test_a_loss_that_balances_the_classes_of_its_batch_is_named(classes, workers, accumulate):
    def loss(output, y):
        return torch.stack([(output[y == each] - each).square().mean() for each in y.unique()]).mean()

    task = make_task(loss=loss, data=Data(X, torch.arange(16) % classes))
    words = "the loss is not a mean over the samples"
    with pytest.raises(SelfCheckError, match=words) if workers > 1 else nullcontext():
        assert words in check(task, workers, training={"accumulate": accumulate}).findings.warnings[0]


def test_an_initialisation_by_the_first_batch_is_named():
    class Centered(nn.Module):
        def __init__(self):
            super().__init__()
            self.mlp, self.shift, self.is_ready = make_mlp(), nn.Parameter(torch.zeros(6)), False

        def forward(self, x):
            if not self.is_ready:
                self.shift.data.copy_(x.mean(0))
                self.is_ready = True
            return self.mlp(x - self.shift)

    with pytest.raises(SelfCheckError, match="changes `is_ready`"):
        check(make_task(Centered))


def test_the_loss_receives_all_outputs_of_a_model_in_every_call(tmp_path):
    def make_model():
        model = make_mlp()
        model.register_forward_hook(lambda module, inputs, output: (output, 2 * output))
        return model

    kinds = set()

    def loss(output, y):
        kinds.add(type(output))
        return functional.cross_entropy(output[0], y)

    quorate.run(make_task(make_model, loss), simulate=1, out=tmp_path / "run", **make_tables())
    assert kinds == {tuple}
