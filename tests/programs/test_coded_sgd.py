"""Training under redundancy codes: with as many Byzantine workers as a code withstands, the parameters don't change."""

from __future__ import annotations

from functools import partial
from math import inf, isnan

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.attacks import Adversary, Attack
from quorate.attacks.alie import Alie
from quorate.attacks.constant import Constant
from quorate.attacks.crash import Crash
from quorate.attacks.gaussian import Gaussian
from quorate.attacks.huge import Huge
from quorate.attacks.label_flip import LabelFlip
from quorate.attacks.not_finite import NotFinite
from quorate.attacks.reversed_gradient import ReversedGradient
from quorate.attacks.sign_flip import SignFlip
from quorate.core.errors import RunError
from quorate.core.messages import Ragged
from quorate.core.prng import Rand
from quorate.exchange.exchange import Exchange
from quorate.exchange.redundancy_codes.detox import Detox
from quorate.exchange.redundancy_codes.repetition import Repetition
from quorate.programs.coded_sgd import coded_sgd
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.training.optimizer import Optimizer
from tests.programs.catalog import assert_same
from tests.programs.coded_runs import ONE_PER_GROUP, SGD, STEPS, attacked_by, run
from tests.programs.recorders import StepMetrics
from tests.tiny import simulate, train, training

ADAM = Optimizer("adam", {"lr": 0.01})
BLATANT = (ReversedGradient(), Constant(), Gaussian(), NotFinite(), Huge(), SignFlip())
ATTACKS = (*BLATANT, Alie(), LabelFlip(), Crash(), Crash(probability=0.5))


def test_with_one_worker_it_is_synchronous_sgd():
    alone, _ = train(synchronous_sgd, training(size=1), optimizer=ADAM, steps=STEPS, batch=5)
    assert_same(run(1, code=Repetition(0), optimizer=ADAM, batch=5), alone)


@pytest.mark.slow
@pytest.mark.parametrize("batch", [3, 7, "full"])
def test_equals_one_worker_with_the_batches_of_all(batch):
    alone, _ = train(
        synchronous_sgd, training(size=1), optimizer=SGD, steps=STEPS, batch=batch if batch == "full" else 9 * batch
    )
    for code in (Repetition(0), Repetition(1), Repetition(4)):
        ends = run(code=code, batch=batch)
        assert_same(ends, [ends[0]] * 9)
        torch.testing.assert_close(ends[0], alone[0])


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
    run(made=made)
    assert sorted(calls) == [("forward", number, step) for number in range(9) for step in range(STEPS)]


@pytest.mark.slow
@pytest.mark.parametrize("digests", [True, False])
@pytest.mark.parametrize("forges", ["gradients", "answer", "upload"])
@pytest.mark.parametrize("attack", ATTACKS, ids=str)
def test_forged_results_change_no_bit(attack, forges, digests):
    recorder, found = StepMetrics(), {}

    def judged(judgement):
        found[judgement.at.step] = dict(zip(judgement.ranks, judgement.scores, strict=True))

    ends = run(
        adversary=attacked_by(attack, knowledge="own"), forges=forges, digests=digests, memory=recorder, judged=judged
    )
    assert_same(ends, run(digests=digests))
    certain = attack in BLATANT
    for step in range(STEPS):
        faulty = {rank for rank, score in found[step].items() if score == inf}
        assert set(found[step]) == set(range(9))
        assert len(faulty) == recorder.metrics[step + 1]["convicted"]
        assert faulty == set(ONE_PER_GROUP) if certain else faulty <= set(ONE_PER_GROUP)


@pytest.mark.slow
@settings(max_examples=25)
@given(
    seed=st.integers(0, 1000),
    s=st.sampled_from([1, 2]),
    attack=st.sampled_from(ATTACKS),
    forges=st.sampled_from(["gradients", "answer", "upload"]),
    digests=st.booleans(),
    exclude=st.booleans(),
    start=st.integers(0, STEPS),
    data=st.data(),
)
def test_up_to_s_byzantine_workers_per_group_change_no_bit(seed, s, attack, forges, digests, exclude, start, data):
    r = 2 * s + 1
    chosen = data.draw(st.lists(st.integers(0, r - 1), min_size=0, max_size=s, unique=True))
    others = data.draw(st.lists(st.integers(r, 2 * r - 1), min_size=1, max_size=s, unique=True))
    recorder, adversary = StepMetrics(), attacked_by(attack, sorted(chosen + others), start=start)
    more = {"code": Repetition(s), "digests": digests, "made": training(size=2 * r, seed=seed)}
    ends = run(2 * r, adversary=adversary, forges=forges, exclude=exclude, memory=recorder, **more)
    assert_same(ends, run(2 * r, **more | {"made": training(size=2 * r, seed=seed)}))
    assert all(recorder.metrics[step]["convicted"] == 0 for step in range(1, start + 1))


@pytest.mark.integration
def test_other_workers_may_be_byzantine_in_every_step():
    adversary = Adversary(ReversedGradient(), Rand(0), 1, resample_each_step=True)
    recorder = StepMetrics()
    assert_same(run(adversary=adversary, memory=recorder), run())
    assert [recorder.metrics[step]["convicted"] for step in range(1, STEPS + 1)] == [1] * STEPS
    counts = recorder.kept[0, STEPS][0]["convictions"]
    assert int(counts.sum()) == STEPS
    assert int((counts > 0).sum()) > 1


@pytest.mark.slow
@pytest.mark.parametrize(("s", "ranks"), [(1, (3, 8)), (2, (1, 2, 7))])
def test_a_worker_that_sends_another_result_than_it_voted_for_is_faulty_and_others_send_the_pieces(s, ranks):
    recorder, code, made = StepMetrics(), Repetition(s), training(size=10 if s == 2 else 9)
    size, d = made.size, made.layout.numel
    exchange = Exchange(adversary=attacked_by(Constant(), ranks))
    more = {"optimizer": SGD, "code": code, "steps": STEPS, "batch": 3}
    ends, trace = train(coded_sgd, made, exchange, forges="upload", simulator={"recorder": recorder}, **more)
    honest, plain = train(coded_sgd, training(size=size), **more)
    assert_same(ends, honest)
    assert recorder.kept[5, STEPS][0]["convictions"].tolist() == [STEPS * (rank in ranks) for rank in range(size)]
    again = trace.bytes - plain.bytes  # the pieces of the Byzantine workers, each of d / r numbers
    assert again >= STEPS * (size - 1) * 4 * len(ranks) * (d // code.r)


@pytest.mark.integration
@pytest.mark.parametrize(("s", "size"), [(0, 4), (1, 9), (2, 10)])
def test_a_winning_result_is_sent_once(s, size):
    made, code = training(size=size), Repetition(s)
    each, others, groups = 4 * made.layout.numel, size - 1, size // code.r
    more = {"code": code, "optimizer": SGD, "steps": STEPS, "batch": 3}
    _, trace = train(coded_sgd, made, **more)
    assert trace.bytes == STEPS * others * (32 * code.r * size + each * groups)
    _, trace = train(coded_sgd, training(size=size), digests=False, **more)
    assert trace.bytes == STEPS * others * each * size


@pytest.mark.integration
@pytest.mark.parametrize("digests", [True, False])
def test_too_many_byzantine_workers_in_a_group_stop_the_run(digests):
    with pytest.raises(RunError, match=r"step 4.*group 1 \(ranks 3, 4, 5\) has no majority"):
        run(adversary=attacked_by(Gaussian(), (3, 5), start=3), digests=digests)


def test_a_group_that_sends_no_copy_of_its_winning_result_stops_the_run():
    with pytest.raises(RunError, match=r"step 1.*the majority of group 2 sent a gradient that is not finite"):
        run(adversary=attacked_by(Constant(), (6, 7, 8)), forges="upload")


@pytest.mark.slow
@pytest.mark.parametrize("forges", ["gradients", "upload"])
def test_detox_withstands_a_group_that_byzantine_workers_control(forges):
    recorder, code = StepMetrics(), Detox(2, aggregator="median")
    ends = run(15, code=code, adversary=attacked_by(Constant(), (3, 4)), forges=forges, memory=recorder)
    assert_same(ends, [ends[0]] * 15)
    assert float((ends[0] - run(15, code=code)[0]).norm()) < float((ends[0] - training().initial()).norm())
    assert recorder.kept[0, STEPS][0]["convictions"].tolist()[3:5] == [STEPS * (forges == "upload")] * 2


@pytest.mark.slow
@pytest.mark.parametrize("forges", ["gradients", "upload"])
@pytest.mark.parametrize("digests", [True, False])
def test_excluded_workers_take_no_part_in_later_steps(digests, forges):
    recorder, (attack, first_of_group) = StepMetrics(), (ReversedGradient(), (0, 3, 6))
    ends = run(
        adversary=attacked_by(attack, first_of_group, start=2),
        exclude=True,
        digests=digests,
        forges=forges,
        memory=recorder,
    )
    assert_same(ends, run(digests=digests))
    assert [recorder.metrics[step]["convicted"] for step in range(1, STEPS + 1)] == [0, 0, 3, 0, 0, 0]
    assert [recorder.metrics[step]["excluded"] for step in range(1, STEPS + 1)] == [0, 0, 0, 3, 3, 3]
    for rank in range(9):
        idle = [isnan(recorder.losses[rank, step]) for step in range(1, STEPS + 1)]
        assert idle == [rank in first_of_group and step > 3 for step in range(1, STEPS + 1)]


@pytest.mark.integration
def test_a_byzantine_worker_beside_an_excluded_one_needs_a_larger_s():
    class Twice(Adversary):
        def byzantine(self, step, size):
            return (0,) if step < 3 else (1,)

    one = Twice(Constant(), Rand(0), 1)
    with pytest.raises(RunError, match="group 0"):
        run(adversary=one, exclude=True)
    assert_same(run(10, code=Repetition(2), adversary=one, exclude=True), run(10, code=Repetition(2)))
    assert_same(run(adversary=one), run())


@pytest.mark.slow
@pytest.mark.parametrize("step", [1, 3, 5])
@pytest.mark.parametrize("exclude", [True, False])
def test_an_attacked_run_resumed_from_any_step_has_the_same_bits(step, exclude):
    adversary, whole = attacked_by(Gaussian(), start=2), StepMetrics()
    ends = run(adversary=adversary, exclude=exclude, memory=whole, optimizer=ADAM)
    rest = StepMetrics(whole, step)
    assert_same(run(adversary=adversary, exclude=exclude, memory=rest, optimizer=ADAM), ends)
    assert rest.metrics == {key: value for key, value in whole.metrics.items() if key > step}


@pytest.mark.integration
@pytest.mark.parametrize("forges", ["gradients", "answer", "upload"])
@pytest.mark.usefixtures("shared_tensors")
def test_has_the_same_bits_with_aliasing_checks(forges):
    adversary = attacked_by(Alie())
    checked = run(adversary=adversary, forges=forges, check_aliasing=True, exclude=True)
    assert_same(checked, run(adversary=adversary, forges=forges, exclude=True))


class Recorded(Attack):
    """Records the sizes of its views, and sends negated gradients."""

    def __init__(self, views):
        object.__setattr__(self, "views", views)

    def forge(self, view):
        self.views.append((len(view.known), tuple(view.own.shape), view.byzantine))
        return -view.own


@pytest.mark.integration
@pytest.mark.parametrize(("knowledge", "rows"), [("own", 3), ("all", 9)])
def test_colluders_know_their_own_gradients_or_all(knowledge, rows):
    views, made = [], training(size=9)
    run(adversary=attacked_by(Recorded(views), (2, 4), knowledge=knowledge), made=made)
    assert views == [(rows, (made.layout.numel,), (2, 4))] * (STEPS * 2 * 3)


@pytest.mark.integration
def test_a_crashed_worker_is_not_faulty():
    recorder = StepMetrics()
    run(adversary=attacked_by(Crash()), memory=recorder, exclude=True)
    assert {each["convicted"] for each in recorder.metrics.values()} == {0}


class Malformed:
    """A node whose worker votes with a wrong digest, or with one of a wrong length."""

    def __init__(self, node, length):
        self._node, self._length = node, length

    def __getattr__(self, name):
        return getattr(self._node, name)

    def all_gather(self, message, like=None):
        if message[0].dtype == torch.uint8:
            message = Ragged((torch.zeros(self._length, dtype=torch.uint8),))
        return self._node.all_gather(message, like)


@pytest.mark.slow
@pytest.mark.parametrize("length", [1, 95, 96, 97])
def test_a_malformed_vote_is_faulty(length):
    recorder = StepMetrics()
    program = partial(
        coded_sgd,
        training=training(size=6),
        exchange=Exchange(),
        optimizer=SGD,
        code=Repetition(),
        steps=STEPS,
        batch=3,
    )
    ends = simulate(lambda node: program(Malformed(node, length) if node.rank == 4 else node), 6, recorder=recorder)
    assert_same(ends, run(6))
    assert recorder.kept[0, STEPS][0]["convictions"].tolist() == [0, 0, 0, 0, STEPS, 0]
