"""Reactive redundancy: one gradient per batch, and the parameters of a run without an attack if all steps are
checked.
"""

from __future__ import annotations

from functools import partial
from math import inf, isnan

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.attacks import Adversary
from quorate.attacks.alie import Alie
from quorate.attacks.constant import Constant
from quorate.attacks.crash import Crash
from quorate.attacks.gaussian import Gaussian
from quorate.attacks.huge import Huge
from quorate.attacks.label_flip import LabelFlip
from quorate.attacks.not_finite import NotFinite
from quorate.attacks.reversed_gradient import ReversedGradient
from quorate.attacks.sign_flip import SignFlip
from quorate.core.errors import RecipeError, RunError
from quorate.core.messages import Ragged
from quorate.core.prng import Rand
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.exchange import Exchange
from quorate.exchange.redundancy_codes.repetition import Repetition
from quorate.programs import make_plan
from quorate.programs.reactive_sgd import reactive_sgd
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import load
from tests.commands import metrics, write_recipe
from tests.programs import coded_runs
from tests.programs.catalog import assert_same
from tests.programs.coded_runs import SGD, STEPS, attacked_by
from tests.programs.recorders import StepMetrics
from tests.tiny import simulate, training

ATTACKS = (SignFlip(), Constant(), Gaussian(), NotFinite(), Alie(), LabelFlip(), Crash(), Crash(probability=0.5))


def run(
    size=9, *, adversary=None, memory=None, check_aliasing=False, made=None, wrap=lambda node: node, judged=None, **more
):
    given = {"optimizer": SGD, "steps": STEPS, "batch": 3} | more
    exchange = Exchange(adversary=adversary, on_scores=judged)
    program = partial(reactive_sgd, training=made or training(size=size), exchange=exchange, **given)
    return simulate(
        lambda node: program(wrap(node)), size, recorder=memory or StepMetrics(), check_aliasing=check_aliasing
    )


def honest(size=9, **more):
    """Return the parameters of plain training on the same batches."""
    return coded_runs.run(size, code=Repetition(0), **more)


def gradients(recorder):
    return [recorder.metrics[step]["gradients"] for step in sorted(recorder.metrics)]


@pytest.mark.slow
@pytest.mark.parametrize(("size", "s"), [(1, 0), (3, 1), (5, 2), (9, 1), (9, 4)])
@pytest.mark.parametrize("check", [1.0, 0.3])
def test_without_an_attack_each_gradient_is_computed_once_and_by_s_more_workers_in_checked_steps(size, s, check):
    recorder = StepMetrics()
    assert_same(run(size, s=s, check=check, memory=recorder), honest(size))
    assert set(gradients(recorder)) == ({1.0 + s} if check == 1 else {1.0, 1.0 + s})


@pytest.mark.integration
@pytest.mark.usefixtures("shared_tensors")
def test_a_simulation_computes_the_gradient_of_each_batch_once():
    made, calls = training(size=9), []
    take = made.gradient

    def counted(parameters, batch):
        calls.append(batch.stream)
        return take(parameters, batch)

    counted.data, counted.normalize = take.data, take.normalize
    made.gradient = counted
    run(s=2, made=made)
    assert sorted(calls) == [("forward", number, step) for number in range(9) for step in range(STEPS)]


@pytest.mark.slow
@settings(max_examples=20)
@given(
    size=st.integers(3, 9),
    attack=st.sampled_from(ATTACKS),
    start=st.integers(0, STEPS),
    knowledge=st.sampled_from(["own", "all"]),
    seed=st.integers(0, 1000),
    data=st.data(),
)
def test_with_checks_in_every_step_up_to_s_byzantine_workers_change_no_bit(size, attack, start, knowledge, seed, data):
    s = data.draw(st.integers(1, (size - 1) // 2), label="s")
    ranks = data.draw(st.lists(st.integers(0, size - 1), min_size=1, max_size=s, unique=True), label="byzantine")
    recorder, adversary = StepMetrics(), attacked_by(attack, sorted(ranks), start=start, knowledge=knowledge)
    ends = run(size, s=s, adversary=adversary, memory=recorder, made=training(size=size, seed=seed))
    assert_same(ends, honest(size, made=training(size=size, seed=seed)))
    assert set(recorder.kept[0, STEPS][0]["convictions"].nonzero().flatten().tolist()) <= set(ranks)


@pytest.mark.integration
def test_faulty_workers_are_excluded_and_fewer_check_from_then_on():
    recorder, found = StepMetrics(), {}

    def judged(judgement):
        found[judgement.at.step] = dict(zip(judgement.ranks, judgement.scores, strict=True))

    run(s=3, adversary=attacked_by(SignFlip(), (2, 4), start=1), memory=recorder, judged=judged)
    computed = gradients(recorder)
    assert computed[0] == 4
    assert 4 < computed[1] <= 7
    assert computed[2:] == [2.0] * (STEPS - 2)
    assert [recorder.metrics[step]["excluded"] for step in range(1, STEPS + 1)] == [0, 0, 2, 2, 2, 2]
    assert found[1] == {rank: inf if rank in (2, 4) else 1.0 for rank in range(9)}
    assert set(found[2]) == set(range(9)) - {2, 4}
    assert [isnan(recorder.losses[4, step]) for step in range(1, STEPS + 1)] == [False, False, True, True, True, True]


@pytest.mark.integration
def test_a_forged_gradient_takes_effect_until_a_check_detects_it():
    whole = StepMetrics()
    run(s=2, check=0.2, adversary=attacked_by(SignFlip(), (1, 5), start=2), steps=12, memory=whole)
    faulty = [whole.metrics[step]["convicted"] for step in range(1, 13)]
    (found,) = [step for step, count in enumerate(faulty) if count]
    assert (found, faulty[found]) == (6, 2)
    assert gradients(whole)[2:found] == [1.0] * 4
    assert gradients(whole)[found + 1 :] == [1.0] * 5
    assert not torch.equal(whole.kept[0, found][0]["parameters"], honest(steps=found)[0])
    rest = StepMetrics(whole, found)
    assert_same(run(s=2, steps=12, memory=rest), [whole.kept[0, 12][0]["parameters"]] * 9)


@pytest.mark.slow
@pytest.mark.parametrize("attack", [Constant(), ReversedGradient(), Huge(), NotFinite()], ids=str)
def test_very_long_gradients_are_always_checked(attack):
    recorder = StepMetrics()
    assert_same(run(s=2, check=1e-9, adversary=attacked_by(attack, (1, 5)), memory=recorder), honest())
    assert recorder.metrics[1]["convicted"] == 2
    assert gradients(recorder)[0] < 2


@pytest.mark.slow
def test_steps_are_checked_with_the_given_probability():
    recorder = StepMetrics()
    run(5, s=1, check=0.2, steps=200, memory=recorder)
    share = sum(each > 1 for each in gradients(recorder)) / 200
    assert 0.15 < share < 0.33  # 1 - 0.8 ** (5 / 4) = 0.24, and 0.2 if one worker never requests any


@pytest.mark.integration
def test_a_crashed_worker_is_not_faulty_and_others_compute_its_gradients():
    recorder = StepMetrics()
    assert_same(run(s=1, check=1e-9, adversary=attacked_by(Crash(), (3,)), memory=recorder), honest())
    assert gradients(recorder) == pytest.approx([1 + 2 / 9] * STEPS)
    assert {each["convicted"] for each in recorder.metrics.values()} == {0}


class Forging:
    """A node whose worker is honest except in messages of one dtype."""

    def __init__(self, node, dtype, change):
        self._node, self._dtype, self._change = node, dtype, change

    def __getattr__(self, name):
        return getattr(self._node, name)

    def all_gather(self, message, like=None):
        if isinstance(message, Ragged) and message[0].dtype == self._dtype:
            message = Ragged((self._change(message[0]),))
        return self._node.all_gather(message, like)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dtype", "change"),
    [
        (torch.uint8, lambda votes: votes + 1),  # disputes correct gradients
        (torch.uint8, lambda votes: votes[:-1]),
        (torch.float32, lambda gradient: -gradient),  # and votes honestly
        (torch.float32, lambda gradient: gradient[1:]),
    ],
)
def test_wrong_votes_and_messages_of_a_wrong_length_are_faulty(dtype, change):
    recorder = StepMetrics()
    ends = run(wrap=lambda node: Forging(node, dtype, change) if node.rank == 4 else node, memory=recorder)
    assert_same(ends, honest())
    assert recorder.kept[0, STEPS][0]["convictions"].tolist() == [0, 0, 0, 0, 1, 0, 0, 0, 0]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("attack", "message"),
    [
        (Gaussian(), r"workers \[0, 4\] sent wrong results, but s = 1\nhint: s = 2"),
        (Constant(), r"sent wrong results, but s = 1|the gradient of batch \d has no majority"),
        (Crash(), "the gradient of batch 0 has no majority: at most 1 of 1 workers"),
    ],
    ids=str,
)
def test_more_than_s_byzantine_workers_stop_the_run(attack, message):
    with pytest.raises(RunError, match=message):
        run(s=1, adversary=attacked_by(attack, (0, 1) if isinstance(attack, Crash) else (0, 4)))


@pytest.mark.parametrize(
    ("attack", "message"),
    [
        (Crash(), "no worker sent the gradient of batch 2"),
        (NotFinite(), "step 3: the mean of the gradients is not finite"),
    ],
    ids=str,
)
def test_with_s_of_0_a_detected_fault_stops_the_run(attack, message):
    with pytest.raises(RunError, match=message):
        run(s=0, adversary=attacked_by(attack, (2,), start=2))


@pytest.mark.integration
@pytest.mark.parametrize("step", [1, 3, 5])
def test_an_attacked_run_resumed_from_any_step_has_the_same_bits(step):
    more = {"s": 2, "check": 0.4, "adversary": attacked_by(SignFlip(), (0, 7), start=1)}
    whole = StepMetrics()
    ends = run(memory=whole, **more)
    assert_same(run(memory=StepMetrics(whole, step), **more), ends)


@pytest.mark.integration
@pytest.mark.parametrize("check", [1.0, 0.5])
@pytest.mark.usefixtures("shared_tensors")
def test_has_the_same_bits_with_aliasing_checks(check):
    more = {"s": 2, "check": check, "adversary": attacked_by(Alie(), (0, 7), start=1)}
    assert_same(run(check_aliasing=True, **more), run(**more))


@pytest.mark.parametrize(
    ("size", "given", "exchange", "message"),
    [
        (
            4,
            {"s": 2},
            None,
            "can't be outvoted: at least 5 workers are needed\nhint: s = 1, or workers = 5",
        ),
        (9, {}, Exchange(TopK(0.1)), "would change\nhint: leave out [[codec]]"),
        (
            9,
            {},
            Exchange(adversary=Adversary(Constant(), Rand(0), resample_each_step=True)),
            "leave out `resample_each_step` in [adversary]",
        ),
    ],
)
def test_refuses_incompatible_settings(size, given, exchange, message):
    with pytest.raises(RecipeError) as error:
        make_plan(partial(reactive_sgd, optimizer=SGD, **given), size, exchange=exchange)
    assert message in str(error.value)


def recipe_of(folder, changes, **program):
    (folder / "robust").mkdir(exist_ok=True)
    program = {"name": "reactive_sgd", "steps": 20, "batch": 4} | program
    return load(write_recipe(folder, {"program": program} | changes, "robust/reactive"))


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(240)
def test_real_processes_under_attack_have_the_bits_of_the_simulation(tmp_path):
    recipe = recipe_of(tmp_path, {"workers": 3, "adversary": {"ranks": [1]}}, s=1, check=0.3)
    simulated = runs.simulate(recipe, 3, tmp_path / "simulated")
    real = runs.processes(recipe, 3, tmp_path / "real")
    assert real["parameters_sha256"] == simulated["parameters_sha256"]
    assert real["bytes"] == simulated["bytes"]
    one, other = (metrics(tmp_path / name) for name in ("simulated", "real"))
    assert [each.get("excluded") for each in one] == [each.get("excluded") for each in other]
    assert other[-2]["excluded"] == 1
