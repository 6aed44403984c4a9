"""Committees decode the cyclic code in slices: the model is that of whole results, whatever Byzantine workers send."""

from functools import partial

import pytest
import torch

from quorate.attacks.constant import Constant
from quorate.attacks.crash import Crash
from quorate.attacks.not_finite import NotFinite
from quorate.attacks.reversed_gradient import ReversedGradient
from quorate.core.messages import Ragged
from quorate.exchange.exchange import Exchange
from quorate.exchange.redundancy_codes.cyclic import Cyclic
from quorate.exchange.redundancy_codes.repetition import Repetition
from quorate.programs import make_plan
from quorate.programs.coded_sgd import coded_sgd
from quorate.programs.redundancy.sliced_decoding import _join_reports, count_committees, decode_in_slices
from quorate.programs.synchronous_sgd import synchronous_sgd
from tests.programs.catalog import assert_same
from tests.programs.coded_runs import SGD, attacked_by, run
from tests.programs.recorders import StepMetrics
from tests.tiny import randn, simulate, train, training

SETTINGS = {"optimizer": SGD, "steps": 1, "batch": 3}


@pytest.mark.integration
@pytest.mark.parametrize("numbers", ["complex", "real"])
@pytest.mark.parametrize("attack", [ReversedGradient(), NotFinite(), Crash()], ids=str)
def test_slices_give_the_bits_of_whole_results(attack, numbers):
    given = {"code": Cyclic(1, numbers=numbers), "adversary": attacked_by(attack, [2]), "steps": 1}
    assert_same(run(7, **given), run(7, digests=False, **given))


@pytest.mark.integration
def test_under_attack_a_worker_receives_its_slice_of_each_result_and_the_mean():
    size, committees = 9, 3
    made = training(size=size)
    exchange = Exchange(adversary=attacked_by(Constant(), [4]))
    _, trace = train(coded_sgd, made, exchange, code=Cyclic(1, numbers="real"), **SETTINGS)
    lengths = 8 * size
    slices = 4 * made.layout.numel * size // committees
    votes = (size - 1) * 3 * 32
    reports = 4 * committees * (size + -(-made.layout.numel // committees))
    assert trace.bytes == (size - 1) * (lengths + slices + votes + reports)


@pytest.mark.usefixtures("shared_tensors")
def test_simulation_decodes_each_slice_once(monkeypatch):
    calls = []
    decode = Cyclic.decode
    monkeypatch.setattr(Cyclic, "decode", lambda *arguments: calls.append(1) or decode(*arguments))
    run(9, code=Cyclic(1), steps=1)
    assert len(calls) == 3


class Lying:
    """A node that changes the slices for some workers, or the mean that it has decoded."""

    def __init__(self, node, victims, change):
        self._node = node
        self._victims = victims
        self._change = change

    def __getattr__(self, name):
        return getattr(self._node, name)

    def send(self, dst, message, tag):
        if dst in self._victims:
            message = Ragged((self._change(message[0]),))
        return self._node.send(dst, message, tag)

    def compute(self, function, *arguments, **settings):
        is_decoding = not arguments
        return self._node.compute(partial(self._forge, function) if is_decoding else function, *arguments, **settings)

    def _forge(self, decode):
        report = decode().clone()
        report[self.size :] += 1
        return report


@pytest.mark.parametrize(
    ("victims", "change"),
    [((), None), ([2], torch.neg), ([1, 3, 5], torch.neg), (range(6), lambda each: each[:-1])],
    ids=["only its vote", "one member", "one committee", "short slices"],
)
def test_lying_member_neither_changes_the_model_nor_convicts_others(victims, change):
    recorder = StepMetrics()
    program = partial(coded_sgd, training=training(size=6), exchange=Exchange(), code=Cyclic(1), **SETTINGS)
    ends = simulate(lambda node: program(node if node.rank else Lying(node, victims, change)), 6, recorder=recorder)
    (alone,), _ = train(synchronous_sgd, training(size=1), optimizer=SGD, steps=1, batch=18)
    assert_same(ends, [ends[1]] * 6)
    torch.testing.assert_close(ends[1], alone)
    assert not recorder.kept[1, 1][0]["convictions"][1:].any()


def test_worker_whose_result_is_not_finite_is_convicted():
    recorder = StepMetrics()
    run(6, code=Cyclic(1), adversary=attacked_by(NotFinite(), [2]), memory=recorder, steps=1)
    assert recorder.kept[0, 1][0]["convictions"].tolist() == [0, 0, 1, 0, 0, 0]


def test_each_committee_has_2s_plus_1_workers():
    assert [count_committees(Cyclic(2), size) for size in (9, 10, 14, 15)] == [1, 2, 2, 3]


def test_other_codes_need_whole_results():
    assert count_committees(Repetition(1), 9) == 1
    assert count_committees(Cyclic(1, tolerance=1e-3), 9) == 1


def encode_gradients(entries=5):
    """Return the results of six workers, and the mean of their gradients."""
    code = Cyclic(1)
    gradients = randn(6, entries)
    results = [code.encode([gradients[each] for each in code.batches(6, rank)], 6, rank) for rank in range(6)]
    return results, gradients.mean(0)


def decode(results, like, excluded=(), silent=()):
    def program(node):
        return decode_in_slices(
            node, Cyclic(1), results[node.rank], results[0], like, excluded, node.rank not in silent
        )

    return simulate(program, 6)


@pytest.mark.parametrize(("fault", "entries"), [("missing", 5), ("excluded", 2), ("wrong", 5)])
def test_committees_decode_the_mean_and_name_the_faulty_worker(fault, entries):
    results, mean = encode_gradients(entries)
    results[3] = {"missing": None, "excluded": -results[3], "wrong": results[3] + 1}[fault]
    for found in decode(results, torch.zeros(entries), excluded=[3] if fault == "excluded" else [], silent=[3]):
        torch.testing.assert_close(found.mean, mean)
        assert found.faulty == ((3,) if fault == "wrong" else ())


def test_one_vote_does_not_decide_for_a_committee():
    assert decode(*encode_gradients(), silent=[1, 3]) == [None] * 6


def test_one_short_result_leaves_the_step_undecided():
    results, mean = encode_gradients()
    results[4] = results[4][:-1]
    assert decode(results, mean) == [None] * 6


def test_fewer_entries_than_committees_are_not_sliced():
    assert decode(*encode_gradients(1)) == [None] * 6


@pytest.mark.parametrize("second", [[0, 0, 0, 7.0], [0, 1, 1, 7.0], [0, 1, 0, torch.nan]])
def test_reports_that_blame_other_workers_or_are_incomplete_are_not_joined(second):
    assert _join_reports(torch.tensor([[0, 1, 0, 5.0], second]), [1, 1], 3) is None


@pytest.mark.parametrize(("size", "digests", "is_sliced"), [(6, True, True), (5, True, False), (6, False, False)])
def test_slices_need_digests_and_two_committees(size, digests, is_sliced):
    program = partial(coded_sgd, code=Cyclic(1), digests=digests, **SETTINGS)
    assert ("committees" in dict(make_plan(program, size).summary)["results"]) == is_sliced
