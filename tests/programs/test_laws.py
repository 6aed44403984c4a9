"""Laws of every program for models that all workers hold; a new file in `quorate/programs` is tested unasked.

Optimizer, period and topology are filled in by annotation, as recipes do; anything else keeps its default.
"""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from quorate.core.cluster import Cluster
from quorate.core.prng import Rand
from quorate.core.settings import TrainingSettings
from quorate.core.trees import nest
from quorate.engines.simulator.batching import Batching
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.codecs.chain import Chain
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.codecs.sign import Sign
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.exchange import Exchange
from quorate.runs.recorder import committed_parameters
from quorate.runs.returned_model import model_at_step
from quorate.tasks import Data, Task
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training
from tests.exchange.shifted_codec import Shifted
from tests.programs.catalog import ADAM, ASYNCHRONOUS, NAMES, STEPS, assert_same, bound
from tests.programs.recorders import Memory
from tests.tiny import FREE, classes, randn, simulate, training

ONCE_MORE = {"decoupled_diloco", "downpour", "easgd"}  # which synchronise at their end
WITHOUT_CODECS = {"ad_psgd", "coded_sgd", "reactive_sgd"}
every_program = pytest.mark.parametrize("name", NAMES)


def test_components_are_discovered():
    assert {"synchronous_sgd", "local_sgd", "gossip", "parameter_server"} <= set(NAMES)


@pytest.mark.slow
@every_program
@pytest.mark.parametrize("size", [1, 2, 3, 5])
@pytest.mark.parametrize("unequal", [False, True])
def test_all_workers_end_with_the_same_finite_parameters(name, size, unequal):
    made = training(size=size, unequal=unequal)
    ends = simulate(bound(name, made), size)
    assert (ends[0].shape, ends[0].dtype) == (made.initial().shape, made.initial().dtype)
    assert bool(ends[0].isfinite().all())
    assert not torch.equal(ends[0], made.initial())
    assert_same(ends, [ends[0]] * size)


@pytest.mark.integration
@every_program
def test_every_rank_commits_every_step_with_its_parameters_and_a_loss(name):
    memory = Memory()
    simulate(bound(name, training(size=3)), 3, recorder=memory)
    assert set(memory.kept) == {(rank, step) for rank in range(3) for step in range(1, STEPS + 1)}
    assert all(("parameters" in shared) != ("parameters" in own) for shared, own in memory.kept.values())
    assert all(loss > 0 for loss in memory.losses.values())


@pytest.mark.integration
@every_program
def test_what_is_committed_as_shared_is_equal_on_all_workers(name):
    memory = Memory()
    simulate(bound(name, training(size=3, unequal=True)), 3, recorder=memory)
    for step in range(1, STEPS + 1):
        first, *others = (memory.kept[rank, step][0] for rank in range(3))
        assert all(other.keys() == first.keys() for other in others)
        assert all(torch.equal(other[key], first[key]) for other in others for key in first)


@pytest.mark.slow
@every_program
@pytest.mark.parametrize("step", [1, 3, 5, STEPS])
@pytest.mark.parametrize("optimizer", [ADAM, Optimizer("sgd", {"lr": 0.1, "momentum": 0.9}), Optimizer("adafactor")])
def test_a_run_resumed_from_any_step_ends_with_the_same_bits(name, step, optimizer):
    whole = Memory()
    ends = simulate(bound(name, training(size=3, unequal=True), optimizer=optimizer), 3, recorder=whole)
    rest = Memory(whole, step)
    assert_same(simulate(bound(name, training(size=3, unequal=True), optimizer=optimizer), 3, recorder=rest), ends)
    assert all(rest.losses[key] == whole.losses[key] for key in rest.losses)
    assert min((step_done for _, step_done in rest.losses), default=STEPS + 1) == step + 1


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(set(NAMES) - ASYNCHRONOUS - {"auto"}))  # which chooses by times
def test_the_clock_does_not_change_the_parameters(name):
    ends = simulate(bound(name, training(size=4)), 4)
    uneven = Cluster(
        seconds_per_sample={"name": "exponential", "drawn": "step"}, uplink=1e5, latency=1e-3, node=[{"ranks": [2]}]
    )
    assert_same(simulate(bound(name, training(size=4)), 4, uneven), ends)


@pytest.mark.slow
@every_program
@pytest.mark.parametrize("size", [1, 4])
@pytest.mark.usefixtures("shared_tensors")
def test_gives_the_same_bits_with_aliasing_checks(name, size):
    ends = simulate(bound(name, training(size=size, unequal=True)), size)
    assert_same(simulate(bound(name, training(size=size, unequal=True)), size, check_aliasing=True), ends)


@pytest.mark.slow
@every_program
def test_vectorised_gradients_change_rounding_only(name):
    task = classes(dtype=torch.float64, model=lambda: torch.nn.Linear(6, 3).double())
    sgd = Optimizer("sgd", {"lr": 0.1})
    exact = simulate(bound(name, training(task), optimizer=sgd), 4)
    together = Batching(exact=False)
    for one, other in zip(
        exact, simulate(bound(name, training(task), optimizer=sgd), 4, batching=together), strict=True
    ):
        torch.testing.assert_close(one, other, rtol=1e-11, atol=1e-13)
    assert not together.reasons


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(set(NAMES) - WITHOUT_CODECS))
def test_identity_codec_chain_does_not_change_the_result(name):
    ends = simulate(bound(name, training(size=3)), 3)
    chain = Exchange(Chain((Identity(), Chain(()), Identity())))
    assert_same(simulate(bound(name, training(size=3), chain), 3), ends)


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(set(NAMES) - WITHOUT_CODECS))
def test_message_is_decoded_with_the_context_of_its_sender(name):
    sgd, task = Optimizer("sgd", {"lr": 0.1}), classes(lambda: torch.nn.Linear(6, 3).double(), dtype=torch.float64)
    ends = simulate(bound(name, training(task, 3), optimizer=sgd), 3)
    shifted = simulate(bound(name, training(task, 3), Exchange(Shifted()), optimizer=sgd), 3)
    torch.testing.assert_close(shifted[0], ends[0], rtol=1e-9, atol=1e-9)


FREEZING = [(name, Identity()) for name in NAMES] + [
    (name, codec)
    for name in sorted(
        set(NAMES) - WITHOUT_CODECS - {"push_sum", "audited_local_sgd", "sharded_sgd"}
    )  # these take none with a residual
    for codec in (ErrorFeedback(Sign()), ErrorFeedback(TopK(0.5)))
]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "codec"), FREEZING, ids=str)
def test_layers_are_frozen_bitwise_until_they_are_unfrozen(name, codec):
    task = replace(classes(), unfreeze={"0": 4})
    decay = Optimizer("adamw", {"lr": 0.05, "weight_decay": 0.1})

    def run(steps, memory):
        made = training(task, 3, unequal=True)
        own = {"consensus_step": 0.5} if name == "gossip" else {}
        program = bound(name, made, Exchange(codec).laid_out(made.layout), steps=steps, optimizer=decay, **own)
        return made.initial(), simulate(program, 3, recorder=memory)

    before, ends = run(4, Memory())
    assert_same([each[:35] for each in ends], [before[:35]] * 3)  # the first layer
    assert not any(torch.equal(each[35:], before[35:]) for each in ends)
    whole = Memory()
    _, ends = run(STEPS, whole)
    assert not torch.equal(ends[0][:35], before[:35])
    if name not in ASYNCHRONOUS:
        assert_same(run(STEPS, Memory(whole, 2))[1], ends)
        assert_same(run(STEPS, Memory(whole, 5))[1], ends)


@pytest.mark.slow
@every_program
def test_the_initial_parameters_and_the_data_are_left_alone(name):
    made = training(size=3)
    initial, x = made.initial().clone(), made.train.x.clone()
    simulate(bound(name, made), 3)
    assert torch.equal(made.initial(), initial)
    assert torch.equal(made.train.x, x)


@pytest.mark.slow
@every_program
def test_learns(name):
    """Two linearly separable classes: the loss falls by half."""
    made = training(classes(n=60), 3)
    made.train.y.copy_((made.train.x[:, 0] + 0.1 * randn(60) > 0).long())
    memory = Memory()
    Simulator(3, FREE, recorder=memory).run(bound(name, made, steps=60, batch="full"))
    first, last = (sum(memory.losses[rank, step] for rank in range(3)) for step in (1, 60))
    assert last < first / 2


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(set(NAMES) - ONCE_MORE))
@pytest.mark.parametrize("step", [2, 3])
def test_the_model_of_a_step_is_what_a_run_returns_that_ends_there(name, step):
    whole, made = Memory(), training(size=3, unequal=True)
    program = bound(name, made)
    simulate(program, 3, recorder=whole)
    (shared, _), own = whole.kept[0, step], {rank: nest(whole.kept[rank, step][1]) for rank in range(3)}
    model = model_at_step(program, made, Exchange())
    found = committed_parameters(nest(shared), own[0]) if model is None else model(step, nest(shared), own)
    torch.testing.assert_close(found, simulate(bound(name, made, steps=step), 3)[0], rtol=1e-5, atol=1e-6)


class Constant(torch.nn.Module):
    """A model with one parameter, which is its output."""

    def __init__(self):
        super().__init__()
        self.value = torch.nn.Parameter(torch.zeros(1))

    def forward(self, x):
        return self.value.expand(len(x))


def minimum(name, objective="samples"):
    """Return what a program finds for nine samples of 0 at one worker, and one of 1 at the other."""
    data = Data(torch.zeros(10, 1), torch.tensor([0.0] * 9 + [1.0]))
    task = Task(Constant, torch.nn.functional.mse_loss, data, data, training=TrainingSettings(objective=objective))
    made = Training(task, lambda data, size, rand: list(torch.arange(10).split([9, 1])), 2, Rand(0))
    program = bound(name, made, optimizer=Optimizer("sgd", {"lr": 0.02}), steps=120, batch="full")
    return float(simulate(program, 2)[0])


@pytest.mark.slow
@every_program
def test_all_samples_count_alike(name):
    assert minimum(name) == pytest.approx(0.1, abs=0.02)


@pytest.mark.integration
@pytest.mark.parametrize("name", ["synchronous_sgd", "gossip"])
def test_all_workers_have_equal_weight_if_the_recipe_says_so(name):
    assert minimum(name, "workers") == pytest.approx(0.5, abs=0.02)
