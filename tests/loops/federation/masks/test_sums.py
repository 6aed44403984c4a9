from __future__ import annotations

from functools import cache

import pytest
import torch

from quorate.loops.federation.masks.sums import Sums
from quorate.loops.federation.masks.words import (
    Terms,
    encode_numbers,
)
from quorate.programs.rounds.coding import Coding
from quorate.programs.rounds.messages import (
    InvalidMessage,
    Pace,
)
from quorate.programs.rounds.rule import Round
from tests.loops.federation.masks.parts import (
    Notes,
    PlainUnmasking,
    finish,
    make_fragment,
    make_method,
    make_update,
)


@cache
def make_coding(entries, statistics, fragments):
    method = make_method(entries, statistics)
    return method, Coding(method, Pace(period=4, fragments=fragments))


class Server:
    """Sums whose first terms have been announced; a fragment has `blocks` blocks, less the statistics."""

    def __init__(self, workers=3, blocks=3, fragments=1, statistics=0, bits=8, cycle=4, earlier=None):
        self.unmasking = PlainUnmasking(workers)
        self.notes = Notes()
        self.postponed = {}
        method, self.coding = make_coding(512 * blocks * fragments - statistics, statistics, fragments)
        self.sums = Sums(method, self.coding, cycle, self.unmasking, self.notes, bits, earlier)
        self.renew()

    def renew(self, is_welcome=False, is_ending=False):
        """Return the bits and limits of the announced terms, by fragment."""
        notices = self.sums.list_notices(is_welcome, is_ending)
        terms = {int(name.removeprefix("terms.")): Terms.read(each) for name, each in notices.items()}
        return {fragment: (each.bits, each.limits.tolist()) for fragment, each in terms.items()}

    def make_upload(self, worker, fragment=0, peaks=0.4, values=(), numbers=(0,)):
        terms = self.sums.get_terms(fragment)
        like = terms.describe_words(self.coding.get_fragment(fragment, is_up=True), 0)[0]
        words = torch.zeros(len(like), dtype=like.dtype)
        for place, value in enumerate(values):
            words[place] = round(value / float(terms.limits[0]) * terms.levels)
        peaks = (peaks / terms.limits / terms.peak_unit).round().int()
        envelope = self.unmasking.make_envelope(worker)
        return torch.tensor([terms.number]), words, peaks, encode_numbers(torch.tensor(numbers)), envelope

    def send(self, worker, fragment=0, update=None, **content):
        tensors = {str(fragment): self.make_upload(worker, fragment, **content)}
        return self.sums.read(worker, 100 + worker, update or make_update(), fragment, tensors)

    def open(self, contributions, fragment=0, is_final=False):
        ending = Round(4, {fragment: contributions}, {}, fragment, is_final, False, [])
        return finish(self.sums.open(ending, self.postponed.__setitem__))

    def play(self, needed=1.0, workers=(1, 2, 3), fragment=0, is_final=False):
        """End a round whose blocks need these limits in words of a byte, which have room for 2.5 peaks."""
        contribution = self.send(1, fragment, peaks=torch.tensor(needed) / 2.5)
        return self.open(dict.fromkeys(workers, contribution), fragment, is_final)

    def settle(self):
        """Give all blocks a limit of 1."""
        for fragment in range(self.coding.count):
            self.play(fragment=fragment)
            self.renew()
        return self


def test_first_terms_need_three_workers_and_reach_all_with_the_next_result():
    server = Server(workers=2, fragments=2)
    assert server.renew(is_welcome=True) == {}
    assert server.sums.read(1, 0, make_update(), 0, {"0": (torch.tensor([0]),)}) is None
    assert server.open({}).totals == {}
    server.unmasking.set_workers([1, 2, 3])
    first = dict.fromkeys([0, 1], (32, [64] * 3))
    assert [server.renew(is_welcome=each) for each in (True, False, True, False)] == [first, first, first, {}]
    terms = server.sums.get_terms(1)
    assert terms[1:5] == (server.unmasking.committee.number, 32, 4, True)
    assert terms.number != server.sums.get_terms(0).number


def test_a_welcome_changes_neither_terms_nor_holders():
    server = Server()
    committee = server.unmasking.committee
    server.play()
    server.unmasking.set_workers([1, 2, 3, 4])
    assert server.renew(is_welcome=True) == {0: (32, [64] * 3)}
    assert server.unmasking.committee is committee


# The peaks are 1/8, 1/4 and 0; the last one counts as 1/32 of their mean.
@pytest.mark.parametrize(
    ("workers", "least", "bits", "room"), [(17, 8, 8, 2.5), (18, 8, 16, 16), (3, 16, 16, 16), (1000, 32, 32, 1024)]
)
def test_the_first_sum_sets_each_blocks_limit(workers, least, bits, room):
    server = Server(workers, bits=least)
    server.play([2.5 / 8, 2.5 / 4, 0])
    assert server.renew() == {0: (bits, [room / 8, room / 4, room / 256])}
    assert server.sums.get_terms(0).capacity == min(1000, workers + 1)
    assert not server.sums.get_terms(0).is_guess


def test_a_guess_is_replaced_even_if_it_fits():
    server = Server()
    server.play(2.5 / 16)
    assert server.renew() == {0: (8, [2.5 / 16] * 3)}


@pytest.mark.parametrize(("made", "limit"), [((1, 2, 1), 2), ((0, 0, 0), 4), ((8, 8, 8), 1)])
def test_peaks_of_less_than_a_cycle_are_scaled_up(made, limit):
    server = Server()
    server.open({worker: server.send(worker, update=make_update(made=each)) for worker, each in enumerate(made, 1)})
    assert server.renew() == {0: (8, [limit] * 3)}


@pytest.mark.parametrize(
    ("needed", "limits"),
    [
        ([1.95, 0.41, 0.1], None),
        ([2.05, 1, 0.5], [2, 1, 0.5]),
        ([1, 0.38, 0.1], [1, 0.375, 0.25]),  # a limit falls to a quarter at most
        ([4.9] + [1] * 49, None),
        ([5.1] + [1] * 49, [5] + [1] * 49),
        ([4, 4] + [1] * 48, [4, 4] + [1] * 48),
        ([0, 0, 0], None),
    ],
)
def test_limits_change_only_if_they_are_tight_or_loose(needed, limits):
    server = Server(blocks=len(needed)).settle()
    server.play(needed)
    assert server.renew() == ({} if limits is None else {0: (8, limits)})


def test_limits_that_have_followed_the_changes_stay():
    server = Server(bits=16)
    for expected in ({0: (16, [16] * 3)}, {}):
        server.play(2.5)
        assert server.renew() == expected


def test_limits_change_only_right_after_the_fragments_round_and_not_at_the_end():
    server = Server(fragments=2)
    server.play()
    assert server.renew(is_ending=True) == {}
    server.play(2.0, fragment=1)
    assert server.renew() == {1: (8, [2] * 3)}


def test_a_change_with_outdated_terms_is_dropped_and_delays_the_next_terms_once():
    server = Server()
    late = server.make_upload(1)
    server.settle()
    assert server.sums.read(1, 0, make_update(), 0, {"0": late}) is None
    for expected in ({}, {0: (8, [4] * 3)}):
        server.play(4.0)
        assert server.renew() == expected


def test_waiting_changes_are_dropped_with_their_terms():
    server = Server(fragments=2)
    waiting = {0: {1: server.send(1)}, 1: {3: server.send(3, 1)}}
    server.play()
    server.renew()
    waiting[0][2] = server.send(2)
    kept = server.sums.drop_outdated(Round(4, waiting, {}, 0, False, False, [])).contributions
    assert [[each.process for each in kept[fragment].values()] for fragment in (0, 1)] == [[102], [103]]


def test_the_capacity_changes_if_it_is_exceeded_or_less_than_half_used():
    server = Server(9).settle()
    for workers, capacity in [(5, 10), (10, 10), (11, 12), (5, 6)]:
        server.unmasking.set_workers(range(1, workers + 1))
        server.renew()
        assert server.sums.get_terms(0).capacity == capacity


def test_a_new_committee_waits_for_a_fragments_round_unless_two_holders_have_left():
    server = Server(4, fragments=2)
    server.play()
    server.renew()
    server.unmasking.set_workers([2, 3, 4, 5])
    assert server.renew() == {0: (8, [1] * 3)}
    server.unmasking.set_workers([3, 4, 5, 6])
    assert server.renew() == {0: (8, [1] * 3), 1: (32, [64] * 3)}


def test_a_sum_is_opened_by_the_committee_and_for_the_subject_of_its_terms():
    server = Server(4, fragments=2)
    first = server.unmasking.committee
    server.unmasking.set_workers([1, 2, 3, 5])
    server.renew()
    server.play(fragment=1)
    assert server.unmasking.asked == [(server.sums.get_terms(1).compute_subject(1), first)]


def test_two_changes_wait_for_a_third():
    server = Server(fragments=2)
    unusable = server.send(3, 1)._replace(change=None)
    contributions = {1: server.send(1, 1), 2: server.send(2, 1), 3: unusable}
    opened = server.open(contributions, 1)
    assert (opened.contributions, opened.totals) == ({1: {3: unusable}}, {})
    assert server.postponed == {1: {1: contributions[1]}, 2: {1: contributions[2]}}


def test_two_short_rounds_in_a_row_double_the_bits_up_to_32():
    server = Server().settle()
    server.play(workers=[1])
    server.play()
    for expected in ({}, {0: (16, [1] * 3)}, {}, {0: (32, [1] * 3)}, {}, {}):
        server.open({})
        assert server.renew() == expected
    assert server.sums.get_terms(0).is_guess


@pytest.mark.parametrize(("workers", "is_final", "says"), [(3, False, "go with the next one"), (2, True, "are lost")])
def test_a_failed_sum_gets_new_terms_so_that_workers_take_their_changes_back(workers, is_final, says):
    server = Server()
    server.unmasking.failure = "no holder replies"
    server.open({}, is_final=True)
    opened = server.play(workers=range(workers), is_final=is_final)
    assert (opened.contributions, opened.totals, server.postponed) == ({0: {}}, {}, {})
    assert server.notes.lines == [f"step 4: a sum stays masked, since no holder replies; its steps {says}"]
    assert server.renew(is_ending=True) == {0: (32, [64] * 3)}


@pytest.mark.parametrize(("count", "invalid", "summed"), [(5, set(), [1, 2, 3, 4]), (4, {2}, [1, 3, 4])])
def test_a_surplus_or_invalid_change_is_left_out_and_taken_back(count, invalid, summed):
    server = Server().settle()
    server.unmasking.invalid = invalid
    contribution = server.send(1)
    opened = server.open(dict.fromkeys(range(1, count + 1), contribution) | {9: contribution._replace(change=None)})
    assert sorted(opened.contributions[0]) == [*summed, 9]
    assert opened.totals[0].weight == len(summed)
    assert server.renew() == {0: (8, [1] * 3)}


def test_a_new_pace_guesses_its_limits_from_a_peak_that_halves_in_each_cycle():
    server = Server(fragments=2)
    server.play([2.5, 10, 0])  # a peak of 4
    server.play(fragment=1)
    server.play()
    later = Server(cycle=16, earlier=server.sums)
    assert later.renew(is_welcome=True) == {0: (16, [16 * 2 * 4] * 3)}  # room, peak, and four times the steps
    assert later.sums.get_terms(0).is_guess
    assert Server(bits=32, earlier=later.sums).renew(is_welcome=True) == {0: (32, [1024 * 2] * 3)}


# The weights are 1, 2 and 4, and the shares 1, 2 and 2, which are worth 25 / 9 equal workers.
@pytest.mark.parametrize(
    ("length", "measured"),
    [(2, (25 / 36, 36 / 49, 25 / 9)), (7, (9 / 25, 9, 25 / 9)), (1, (1, 9 / 49, 25 / 9)), (0, (1, 0, 0))],
)
def test_a_total_has_the_sum_the_mean_statistics_and_the_agreement(length, measured):
    server = Server(fragments=2, statistics=1)
    contributions = {
        1: server.send(1, 1, values=[2, 0], numbers=[length, 3]),
        2: server.send(2, 1, make_update(samples=64), values=[0, -2], numbers=[length, 5]),
        3: server.send(3, 1, make_update(samples=128, speed=0.5), values=[1, -2], numbers=[length, 7]),
    }
    total = server.open(contributions, 1).totals[1]
    torch.testing.assert_close(total.change.messages[0][0][:3], torch.tensor([3.0, -4, 0]))
    torch.testing.assert_close(total.extras, {"statistics": torch.tensor([15 / 5])})
    assert total.weight == 7
    assert total.measured == pytest.approx(measured)


def test_terms_and_agreement_cover_all_buckets(monkeypatch):
    monkeypatch.setattr(Coding, "get_fragment", lambda *_, **__: make_fragment(0, 1, 2))
    server = Server()
    contribution = server.send(1, values=[3, 4], numbers=[6])
    assert server.open(dict.fromkeys([1, 2, 3], contribution)).totals[0].measured == pytest.approx((25 / 36, 36, 3))


def test_only_the_last_fragment_has_statistics():
    assert Server(fragments=2, statistics=1).play().totals[0].extras == {}


def test_an_upload_that_does_not_fit_is_refused():
    server = Server()
    upload = server.make_upload(1)
    for worker, fragment, message in [(1, 1, upload), (1, 0, ()), (1, 0, upload[:-1]), (2, 0, upload)]:
        with pytest.raises(InvalidMessage):
            server.sums.read(worker, 0, make_update(), fragment, {str(fragment): message})
    with pytest.raises(InvalidMessage, match="another worker or fragment"):
        Server(blocks=1, fragments=2, statistics=512).send(1, 1, numbers=[0] * 513)
