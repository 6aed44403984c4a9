"""A repeated iteration gives the values of the computed one, and runs a module only if that may give other values."""

from __future__ import annotations

import random
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from quorate.core.errors import RecipeError
from quorate.loops.script.facts import ScriptFacts
from quorate.loops.script.repeats import REPEAT, HeldBatch, Repeats, Role

X = torch.randn(5, 4, generator=torch.Generator().manual_seed(0))


class Script:
    def __init__(self, model=None):
        torch.manual_seed(0)
        self.model = model or nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.5), nn.Tanh(), nn.Linear(8, 2))
        self.lines = []
        self.calls = []
        layer = next(each for each in self.model.modules() if isinstance(each, nn.Linear))
        layer.register_forward_pre_hook(lambda *_: self.calls.append(None))
        optimizer = torch.optim.SGD(self.model.parameters())
        self.repeats = Repeats(self.model, [optimizer], int, self.lines.append)
        self.repeats.outputs.is_recording = self.repeats.outputs.repeats_batches = True
        self._batch = HeldBatch(torch.device("cpu"))

    @contextmanager
    def open(self):
        with ExitStack() as stack:
            self.repeats.start(stack)
            yield self

    def run(self, body, role, batch=X):
        if role.begins_span:
            self._batch.hold(batch)
        self.repeats.begin(role)
        result = body(self._batch.repeat())
        self.repeats.end()
        return result

    def compare(self, body, repeats=3):
        """Return the results of a computed iteration and its repeats, and the forward passes of these repeats."""
        self.run(body, Role())
        self.run(body, Role())
        self.run(body, REPEAT)  # the first repeat is really made
        self.model.zero_grad()
        results = [self.run(body, Role())]
        gradients = [each.grad.clone() for each in self.model.parameters()]
        self.calls.clear()
        results += [self.run(body, REPEAT) for _ in range(repeats)]
        assert all(map(torch.equal, gradients, (each.grad for each in self.model.parameters())))
        return results, len(self.calls)


def train(loss):
    loss.backward()
    return loss.item(), torch.rand(()).item()


@dataclass
class Output:
    logits: torch.Tensor
    names: list


class Structured(nn.Linear):
    def forward(self, batch, scale=1.0):
        logits = super().forward(batch["x"]) * scale
        self.penalty = logits.square().mean()
        return {"output": Output(logits, ["a"])}


def test_a_repeat_has_the_loss_and_the_random_numbers_of_its_batch_and_changes_no_gradient():
    with Script().open() as script:
        results, calls = script.compare(lambda x: train(script.model(x + torch.randn(4)).square().mean()))
    assert (results, calls, script.lines) == (results[:1] * 4, 0, [])


def test_outputs_in_containers_and_in_attributes_are_repeated():
    def body(x):
        output = script.model({"x": x}, scale=2.0)["output"]
        return train(output.logits.sum() + script.model.penalty), output.names

    with Script(Structured(4, 2)).open() as script:
        results, calls = script.compare(body)
    assert (results, calls) == (results[:1] * 4, 0)


def test_a_script_may_change_its_batch_and_its_outputs_in_place():
    with Script().open() as script:
        results, calls = script.compare(lambda x: train(script.model(x.mul_(2)).div_(3).sum()), repeats=9)
    assert results == results[:1] * 10
    assert calls <= 1


def test_other_inputs_get_their_own_outputs_and_the_script_is_told_of_the_cost_once():
    scales = []

    def body(x):
        scales.append(len(scales))
        return train(script.model(x * scales[-1]).sum())[0]

    with Script(nn.Linear(4, 2)).open() as script:
        results, calls = script.compare(body, repeats=40)
    assert results == [script.model(X * each).sum().item() for each in scales[3:]]
    assert calls == 40
    assert ["gets other inputs" in each for each in script.lines] == [True]


def test_a_hook_that_collects_activations_runs_in_each_iteration():
    collected = []

    def body(x):
        collected.clear()
        return train(script.model(x).sum() + collected[0].abs().sum())

    script = Script()
    script.model[0].register_forward_hook(lambda _, inputs, output: collected.append(output))
    with script.open():
        results, calls = script.compare(body, repeats=20)
    assert (results, calls) == (results[:1] * 21, 20)
    assert ["collects activations" in each for each in script.lines] == [True]


class Counting(nn.Linear):
    def __init__(self, change):
        super().__init__(4, 2)
        self.change = change
        self.calls = 0
        self.history = {"rates": [1.0]}
        self.register_buffer("total", torch.zeros(()))

    def forward(self, x):
        self.change(self)
        return super().forward(x)


@pytest.mark.parametrize(
    ("change", "read"),
    [
        (lambda self: setattr(self, "calls", self.calls + 1), lambda self: self.calls),
        (lambda self: self.history["rates"].append(0.5), lambda self: len(self.history["rates"]) - 1),
        (lambda self: self.total.data.add_(1), lambda self: self.total),
        (lambda self: setattr(self, "total", self.total + 1), lambda self: self.total),
    ],
)
def test_a_model_that_counts_its_calls_gets_all_of_them(change, read):
    with Script(Counting(change)).open() as script:
        script.compare(lambda x: train(script.model(x).sum()), repeats=20)
    assert read(script.model) == 24
    assert ["changes a counter" in each for each in script.lines] == [True]


def test_a_hook_that_counts_in_a_variable_of_the_script_gets_all_calls():
    count = 0

    def hook(*_):
        nonlocal count
        count += 1

    script = Script()
    script.model[0].register_forward_hook(hook)
    with script.open():
        script.compare(lambda x: train(script.model(x).sum()))
    assert count == 7


def test_a_model_with_a_sparse_buffer_is_repeated():
    script = Script()
    script.model.register_buffer("graph", torch.sparse_coo_tensor(size=(10**6, 10**6), check_invariants=True))
    with script.open():
        results, calls = script.compare(lambda x: train(script.model(x).sum()))
    assert (results, calls) == (results[:1] * 4, 0)


def test_a_cache_and_batch_norm_are_repeated_and_its_batches_are_counted():
    model = nn.Sequential(Counting(lambda self: setattr(self, "rows", 1000 + 5)), nn.BatchNorm1d(2))
    with Script(model).open() as script:
        _, calls = script.compare(lambda x: train(model(x).square().sum()))
    assert (calls, model[1].num_batches_tracked) == (0, 7)


def test_the_gradient_of_an_input_is_right_in_a_repeat():
    def body(x):
        x.requires_grad_()
        (slope,) = torch.autograd.grad(script.model(x).sum(), x, create_graph=True)
        return train(slope.square().sum() + script.model(x).sum())[0], x.grad.tolist()

    with Script().open() as script:
        (first, *others), _ = script.compare(body)
    for loss, gradient in others:
        torch.testing.assert_close((loss, gradient), first)


def test_a_forward_pass_before_the_computed_iteration_serves_that_one():
    plain = Script()
    plain.model(X).sum().backward()
    with Script().open() as script:
        body = lambda x: train(script.model(x).sum())  # noqa: E731
        for role in (Role(), Role(), REPEAT):
            script.run(body, role)
        script.model.zero_grad()
        script.calls.clear()
        torch.manual_seed(0)
        Script()  # which draws the numbers that `plain` has drawn before its dropout
        script.run(body, Role(is_real=False, precedes_real=True))
        assert script.model[0].weight.grad is None
        script.run(body, Role(begins_span=False))
    assert len(script.calls) == 1
    assert torch.equal(script.model[0].weight.grad, plain.model[0].weight.grad)


def test_a_loader_that_the_script_reads_advances_but_repeats_its_batch():
    rows = torch.arange(28.0).view(7, 4)
    batches = iter(DataLoader(rows, 1))

    def body(_):
        batch = next(batches)
        train(script.model(batch).sum())
        return batch

    with Script().open() as script:
        results, calls = script.compare(body, repeats=2)
    assert all(torch.equal(each, rows[3:4]) for each in results)
    assert calls == 0
    assert torch.equal(next(batches), rows[6:])


def test_a_new_iterator_never_gets_the_batch_of_an_earlier_one():
    loaders = [DataLoader(X[:1] + each, 1) for each in range(2)]

    def body(_):
        batches = [next(iter(each)) for each in random.sample(loaders, 2)]
        train(script.model(batches[0]).sum())
        return sorted(each.sum().item() for each in batches)

    with Script().open() as script:
        results = [script.run(body, REPEAT if each % 3 else Role()) for each in range(30)]
    assert results == [[(X[:1] + each).sum().item() for each in range(2)]] * 30


@pytest.mark.slow
def test_a_compiled_model_is_repeated_and_compiled_once():
    graphs = []

    def backend(graph, _):
        graphs.append(graph)
        return graph.forward

    script = Script()
    script.model[0]._forward_pre_hooks.clear()
    compiled = torch.compile(script.model, backend=backend, fullgraph=True)
    with script.open():
        results, _ = script.compare(lambda x: train(compiled(x).sum()))
    assert results == results[:1] * 4
    assert len(graphs) == 1


@pytest.mark.parametrize("given", [{"accumulation": 0}, {"epochs": 1.5}, {"reuse_outputs": 1}, {"data": "equal"}])
def test_a_wrong_fact_is_refused_by_its_name(given):
    with pytest.raises(RecipeError, match=next(iter(given))):
        ScriptFacts(**given).require_valid()
