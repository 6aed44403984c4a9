from __future__ import annotations

from functools import partial
from math import inf
from types import SimpleNamespace

import pytest
import torch

from quorate.core.trees import branch
from quorate.engines.processes.coroutines import drive
from quorate.loops.script.model_views import ParametersView
from quorate.programs.auto_choice.ways import CHOICE, Way
from tests.programs.auto_choice.stand_ins import STREAM, Answers, Recipe, Script, make_handover


def test_only_leaders_have_weight():
    for rank, weight in enumerate([0.5, 0, 0.5]):
        node = make_handover(Script(), rank=rank)
        assert node.weight == 1 / 3
        node.crew.roster = SimpleNamespace(leaders=(0, 2))
        assert node.weight == weight


@pytest.mark.parametrize(
    ("kind", "way", "momentum", "sketched", "exchanging"),
    [
        (Script, STREAM, 0.9, -1, inf),
        (Script, STREAM, 0.99, 2, inf),
        (Recipe, STREAM, 0.9, 2, inf),
        (Script, Way(), 0.9, 2, 3),
    ],
)
def test_updates_are_sketched_in_a_loops_stream_and_otherwise_gradients(kind, way, momentum, sketched, exchanging):
    def update(parameters, gradient):
        return parameters.sub_(gradient / 2), {}

    async def step():
        _, gradient = await node.compute(training.gradient, node.parameters, None)
        node.worker.time += 1
        if way.is_synchronous:
            await node.compute(int)  # as a codec does
        node.worker.time += 2
        await node.compute(update, node.parameters, gradient, donate=True)
        assert await node.compute(int) == 0

    training = kind(partial(torch.optim.SGD, momentum=momentum), entries=128)
    training.gradient = lambda *_: (0.0, 2 * torch.eye(128)[-1])  # an entry that gets no random sign
    node = make_handover(training)
    node.parameters.fill_(5)
    node.begin(way, {})
    drive(step())
    assert (node.monitor.state()["sums"].sum(), node.exchange_seconds) == (sketched, exchanging)


def test_a_scripts_timed_gradient_is_that_of_its_next_step():
    losses = iter([1.0, 2.0])
    training = Script(gradient=lambda parameters, batch: (next(losses), parameters))
    node = make_handover(training)
    drive(node.time_next_gradient())
    assert drive(node.compute(training.gradient, node.parameters, None))[0] == 1


def test_the_mean_step_time_continues_after_each_resume():
    saved = {}
    training = Script()
    node = make_handover(training)
    node.worker.commit = lambda step, loss, shared, own, metrics: saved.update(own)
    for step, seconds in ((101, 3.0), (102, 5.0)):
        node.worker.time += seconds
        node.commit(step, 0.0, {}, {})
        node.worker.time += 100
        node = type(node)(node.worker, training, training, 30, step, {}, {CHOICE: branch(saved, CHOICE)})
    assert node.step_seconds() == 4


@pytest.mark.parametrize("is_view", [False, True])
def test_local_steps_end_with_the_mean_in_full_precision_and_without_the_codecs_state(is_view):
    training = Script(entries=128, average_optimizer=Answers(None))
    node = make_handover(training)
    weights = torch.full((128,), 256.0, dtype=torch.bfloat16)
    node.own = {"parameters": weights, "exchange": {}}
    if is_view:
        node.own["parameters"] = ParametersView(training.layout, [weights.view(128, 1)], None)
    node.worker.of_last = lambda own: torch.full_like(own, -509)  # which bfloat16 would round
    node.begin(Way(period=4), {})
    drive(node.end_local_steps())
    torch.testing.assert_close(weights if is_view else node.parameters, torch.ones(128, dtype=torch.bfloat16))
    assert list(node.own) == ["parameters"]
    assert training.average_optimizer.calls == [(node.worker,)]


def test_a_stream_ends_as_in_a_change_to_averaged_gradients():
    node = make_handover(Script())
    node.change_to = Answers(None)
    node.begin(STREAM, {})
    drive(node.end_local_steps())
    assert node.change_to.calls == [(Way(),)]
