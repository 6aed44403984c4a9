from __future__ import annotations

import pytest
import torch

from quorate.core.errors import Diverged, QuorateError, RunError
from quorate.core.keys import Signer
from quorate.loops.federation.masks.holder import Holder
from quorate.loops.federation.masks.packer import MaskingPacker, find_weight
from quorate.loops.federation.masks.words import (
    decode_numbers,
)
from quorate.programs.local_steps.fragments import Fragment
from quorate.programs.rounds.messages import (
    Pace,
    Report,
    Schedule,
    State,
)
from quorate.programs.rounds.packer import Packer
from quorate.programs.scaling.lateness import find_trust
from tests.loops.federation.masks.parts import (
    encode,
    make_fragment,
    make_method,
    make_terms,
    make_update,
)

PACE = Pace(period=4, fragments=2)


@pytest.fixture(autouse=True)
def readable_words(monkeypatch):
    """Words stay unmasked, and their subject takes the place of the envelope."""
    monkeypatch.setattr("quorate.loops.federation.masks.packer.add_masks", lambda words, subject, *_: (*words, subject))
    monkeypatch.setattr(Packer, "make_replica", lambda *_: None)


class Worker:
    def __init__(self, terms=None, common=(0.0, 0.0, 0.0), has_own_weights=False, **settings):
        self.warnings = []
        self.usual = make_fragment(0, 1, 2, 3)
        self.packer = MaskingPacker(Holder(1, Signer(bytes(32)), None, 0), has_own_weights, self.warnings.append)
        self.packer.make_replica(make_method(3, **settings), None, torch.tensor(common))
        self.terms = terms or make_terms([0, 0, 0])
        self.announce({0: 7, 1: 8})

    def announce(self, numbers, pace=PACE, committee=5, **tensors):
        for fragment, number in numbers.items():
            tensors[f"terms.{fragment}"] = self.terms._replace(number=number, committee=committee).write()
        return self.packer.read_notices(State(version=0, step=0, pace=pace, checksum=0), tensors)

    def may_send(self, fragment, made):
        return self.packer.choose_buckets(fragment, self.usual, make_update(made=made)) is not None

    def send(self, values=(0.3, 0, -0.4), fragment=0, extras=(), **fields):
        update = make_update(**fields)
        change = encode(self.packer.choose_buckets(fragment, self.usual, update), values)
        return self.packer.pack(fragment, change, dict(extras), update)

    def take_numbers(self, **logged):
        report = Report(steps=4, seconds=2, waited=1, values=logged) if logged else None
        tensors = self.packer.complete(make_update(report=report), {}).tensors
        return {name: decode_numbers(each[1]).tolist() for name, each in tensors.items()}


def test_a_change_is_weighted_by_its_samples_or_by_its_slowness():
    updates = [make_update(), make_update(samples=48, speed=0.25, schedule=Schedule()), make_update(speed=0)]
    assert [find_weight(make_method(), each) for each in updates] == [1, 1.5, 1]
    assert [find_weight(make_method(weighting="equal"), each) for each in updates] == [1, 4, 64]


def test_a_slow_worker_with_a_clock_is_trusted_less():
    update = make_update(samples=48, speed=0.25, schedule=Schedule(clock=9))
    assert find_weight(make_method(), update) == pytest.approx(1.5 * find_trust(0.3, 4 - 1))


@pytest.mark.parametrize("ratio", [10.0, None])
def test_an_upload_has_the_weighted_change_under_its_fragments_terms(ratio):
    worker = Worker(outlier_ratio=ratio)
    upload = worker.send(fragment=1, extras={"statistics": torch.tensor([3.0])}, samples=64, speed=0.25)
    number, words, _, numbers, subject = upload["1"]
    assert number.tolist() == [8]
    assert words.tolist() == [6, 0, -8]
    assert decode_numbers(numbers).tolist() == pytest.approx([1, 1.5])
    assert subject == worker.terms._replace(number=8).compute_subject(1)


# The largest limit of 5 stands for a weighted peak of 2, and so for a change of 1.
@pytest.mark.parametrize(("weight", "is_guess", "largest"), [(0.5, False, 10), (-3.0, False, 30), (0.5, True, 1000)])
def test_a_change_far_beyond_the_usual_ones_and_the_weights_is_a_fault(weight, is_guess, largest):
    worker = Worker(make_terms([0, 9, 4], is_guess=is_guess), common=(0.1, weight, 0), outlier_ratio=10)
    with pytest.raises(Diverged):
        worker.send([1.01 * largest, 0, 0], samples=64)
    assert worker.send([0.99 * largest, 0, 0], samples=64)


def test_a_fragment_leaves_only_after_new_steps():
    worker = Worker()
    assert [worker.may_send(0, made) for made in (0, 1)] == [False, True]
    worker.send(made=3)
    assert [worker.may_send(0, made) for made in (3, 4)] == [False, True]
    assert worker.may_send(1, 3)
    worker.packer.forget_steps(6)
    for fragment in (0, 1):
        assert [worker.may_send(fragment, made) for made in (6, 7)] == [False, True]


def test_new_rounds_need_new_terms_and_steps_after_the_latest_upload():
    worker = Worker()
    worker.send(made=3)
    worker.send(fragment=1, made=6)
    for number in (1, 2):
        assert worker.announce({0: 9}, Pace(number=number, period=4, fragments=2)) == [0]
        assert [worker.may_send(0, made) for made in (6, 7)] == [False, True]
        assert not worker.may_send(1, 7)


def test_only_terms_with_a_new_number_drop_a_change_in_transit():
    worker = Worker()
    assert worker.announce({0: 7, 1: 9}, Pace(period=4, fragments=2, boost=2)) == [1]
    assert worker.announce({1: 9}) == []


def test_only_a_stream_may_have_a_fragment_without_parameters():
    assert Worker(program="auto").packer.choose_buckets(0, Fragment([]), make_update()) is None
    with pytest.raises(QuorateError, match="fragment 1 has no parameters"):
        Worker().packer.choose_buckets(1, Fragment([]), make_update())


def test_zeros_leave_only_if_nothing_but_the_statistics_has_changed():
    worker = Worker()
    extras = {"statistics": torch.ones(1)}
    assert worker.send([0, 0, 0]) is None
    assert worker.send([0, 0.01, 0], extras=extras) is None
    assert worker.send([0, 0, 0], extras=extras)


def test_a_single_word_or_peak_in_a_bucket_counts():
    worker = Worker(make_terms([0, 0]))
    worker.usual = make_fragment(0, 513)
    assert worker.send([0] * 512 + [0.01], extras={"statistics": torch.ones(1)}) is None
    assert worker.send([0] * 512 + [0.1])


@pytest.mark.parametrize(("typical", "has_ended", "is_cut"), [(3.9, True, 0), (4.1, True, 1), (4.1, False, 0)])
def test_a_last_change_of_over_twice_its_limit_is_noted(typical, has_ended, is_cut):
    worker = Worker(make_terms([4, 4, 4]))
    worker.send([7, typical, 0], has_ended=has_ended)
    assert worker.packer.has_cut_last_change == is_cut


def test_new_terms_for_a_last_change_in_transit_get_a_warning():
    worker = Worker()
    for fragment in (0, 1):
        worker.send(fragment=fragment, has_ended=True)
    worker.packer.note_merge(0, None, make_update())
    worker.announce({0: 9, 1: 8})
    assert not worker.warnings
    worker.announce({1: 10})
    assert "the last sum has failed" in worker.warnings[0]


def test_logged_values_move_from_the_report_to_sums_of_the_newest_committee():
    worker = Worker()
    worker.announce({1: 9}, committee=6)
    update = make_update(report=Report(steps=4, seconds=2, waited=1, values={"tokens": 2**24 + 1}))
    header, tensors = worker.packer.complete(update, {"0": ()})
    assert header == make_update(report=Report(steps=4, seconds=2, waited=1))
    assert list(tensors) == ["0", "~tokens"]
    committee, words, subject = tensors["~tokens"]
    assert (int(committee), float(decode_numbers(words)), subject) == (6, 2**24 + 1, b"~tokens")


def test_logged_values_wait_for_terms():
    worker = Worker()
    worker.announce({}, Pace(period=2, fragments=1))
    assert worker.take_numbers(loss=2) == {}
    worker.announce({0: 9})
    assert worker.take_numbers() == {"~loss": [2]}


def test_huge_numbers_are_left_out_with_a_warning():
    worker = Worker()
    worker.send(step=16)
    assert worker.take_numbers(large=1e12, huge=-1.1e12) == {"~large": [1e12]}
    assert sorted(each.split()[0] for each in worker.warnings) == ["`huge`"]


def test_auto_sends_the_skew_of_whole_cycles_under_one_pace():
    worker = Worker(program="auto")

    def merge(fragment, made, values):
        worker.packer.note_merge(fragment, encode(worker.usual, values), make_update(made=made, momentum=0))
        return worker.take_numbers()

    for made in (30, 60, 90):
        assert merge(0, made, [1, 0, 0]) == {}
    assert merge(1, 105, [0, 4, 0]) == {}
    assert merge(0, 120, [3, 0, 0]) == {"skew": [pytest.approx(3 / 5)]}
    assert merge(0, 150, [0, 0, 1]) == {"skew": [0]}
    worker.announce({0: 9}, Pace(period=2, fragments=1))
    assert merge(0, 180, [1, 0, 0]) == {}


def test_own_weights_stay_private_until_the_servers_model_replaces_them():
    Worker().packer.require_public_model()
    worker = Worker(has_own_weights=True)
    with pytest.raises(RunError, match="may show its data"):
        worker.packer.require_public_model()
    worker.announce({}, parameters=())
    worker.announce({})
    worker.packer.require_public_model()
