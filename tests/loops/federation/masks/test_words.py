from __future__ import annotations

import math

import pytest
import torch

from quorate.core.errors import Diverged
from quorate.loops.federation.masks.holder import describe_layout
from quorate.loops.federation.masks.words import (
    Terms,
    apply_terms,
    count_blocks,
    decode_numbers,
    decode_words,
    find_exponents,
    find_share,
    join_words,
)
from quorate.programs.rounds.messages import (
    InvalidMessage,
)
from tests.loops.federation.masks.parts import (
    CONTEXT,
    encode,
    make_fragment,
    make_terms,
    make_update,
)


def test_read_terms_are_a_copy_of_the_written_ones():
    message = make_terms([3, -2], bits=16, capacity=1000, is_guess=True).write()
    terms = Terms.read(message)
    for each in message:
        each.fill_(9)
    assert terms[:5] == (7, 5, 16, 1000, True)
    assert terms.exponents.tolist() == [3, -2]
    assert not terms.holders.any()


def test_terms_that_cannot_encode_a_change_are_refused():
    changes = [{"bits": 12}, {"capacity": 0}, {"capacity": 128}, {"bits": 16, "capacity": 1001}]
    messages = [make_terms(**each).write() for each in changes]
    numbers, holders, exponents = make_terms().write()
    for each in [*messages, (numbers[:4], holders, exponents), (numbers, holders, exponents.long())]:
        with pytest.raises(InvalidMessage):
            Terms.read(each)


def test_the_subject_depends_on_the_fragment_and_all_terms():
    others = [
        make_terms([1]),
        make_terms(number=8),
        make_terms(capacity=3),
        make_terms(holders=torch.ones(3, 2).byte()),
    ]
    subjects = {each.compute_subject(0) for each in (make_terms(), *others)}
    assert len(subjects | {make_terms().compute_subject(1)}) == 6


def test_a_full_sum_of_the_largest_words_does_not_overflow():
    assert [make_terms(bits=bits, capacity=4).levels for bits in (8, 16, 32)] == [31, 8191, 2**29 - 1]


def test_limits_have_four_equal_steps_in_an_octave():
    assert make_terms([-8, -1, 0, 1, 6, 11]).limits.tolist() == [0.25, 0.875, 1, 1.25, 3, 7]


def test_exponents_are_rounded_to_the_nearest_that_a_byte_holds():
    assert find_exponents(torch.tensor([0, 0.25, 1.05, 1.15, 64, 1e30])).tolist() == [-128, -8, 0, 1, 24, 127]


def test_each_bucket_has_its_own_blocks():
    fragment = make_fragment(3, 515, 1028, 1029)
    assert count_blocks(fragment) == [1, 2, 1]
    template = make_terms([0] * 4, bits=16).describe_words(fragment, 2)
    assert describe_layout(template) == [[16, 1026], [32, 4], [32, 12]]  # three numbers of four digits
    for blocks in (3, 5):
        with pytest.raises(InvalidMessage, match=f"{blocks} blocks, not 4"):
            apply_terms(fragment, make_terms([0] * blocks))


def test_what_rounding_and_clipping_leave_out_goes_with_the_next_change():
    (bucket,) = apply_terms(make_fragment(0, 4), make_terms(), weight=2.0)  # a word is 0.05, and at most 0.5
    (words, peaks), state = bucket.encode_change(torch.tensor([0.12, -0.09, 0.6, -0.8]), {}, CONTEXT)
    assert words.tolist() == [2, -2, 10, -10]
    assert make_terms().decode_peaks(peaks).tolist() == pytest.approx([1.6], abs=1e-4)
    torch.testing.assert_close(state["residual"], torch.tensor([0.02, 0.01, 0.1, -0.3]))
    (words, _), state = bucket.encode_change(torch.tensor([0.02, 0, 0.05, 0]), state, CONTEXT)
    assert words.tolist() == [1, 0, 3, -6]
    torch.testing.assert_close(state["residual"], torch.tensor([-0.01, 0.01, 0, 0]))


def test_joined_words_have_each_blocks_scale_and_the_workers_weight():
    usual = make_fragment(0, 514, 516)
    terms = make_terms([0, 4, 8])  # limits of 1, 2 and 4
    values = torch.zeros(516)
    places = [511, 512, 515]
    values[places] = torch.tensor([0.3, -0.4, 1.2])
    change = encode(apply_terms(usual, terms, 2.0), values)
    words, peaks, numbers = join_words(change, torch.tensor([3.0, -5.0]), 2.0, make_update(speed=0.25))
    assert words[places].tolist() == [6, -4, 6]
    assert terms.decode_peaks(peaks).tolist() == pytest.approx([0.6, 0.8, 2.4], abs=1e-3)
    assert decode_numbers(numbers).tolist() == pytest.approx([2 * 1.3, 1.5, -2.5])
    torch.testing.assert_close(torch.cat(decode_words(words, usual, terms, CONTEXT)), 2 * values)


def test_peaks_neither_vanish_nor_overflow_in_a_sum():
    terms = make_terms([0, 0, 0], bits=32, capacity=4)
    change = encode(apply_terms(make_fragment(0, 1, 2, 3), terms), [0, 1e-12, 1e9])
    assert [(int(words), int(peak)) for words, peak in change.messages] == [(0, 0), (0, 1), (2**29 - 1, 2**29 - 1)]


def test_a_negative_peak_counts_as_zero():
    assert make_terms().decode_peaks(torch.tensor([-5])).tolist() == [0]


def test_a_weighted_change_beyond_the_largest_is_a_fault():
    fragment = apply_terms(make_fragment(0, 513), make_terms([0, 0]), weight=2.0, largest=6.0)
    encode(fragment, [0] * 512 + [3])
    for value in (-3.01, math.nan):
        with pytest.raises(Diverged):
            encode(fragment, [0] * 512 + [value])


def test_the_statistics_of_a_stalled_worker_keep_a_share():
    assert find_share(2.0, make_update(speed=0.0)) == 2 / 64


def test_a_usual_peak_has_14_bits_with_any_length_of_a_word():
    for bits, room in {8: 2.5, 16: 16, 32: 1024}.items():
        assert make_terms(bits=bits).decode_peaks(torch.tensor([2**14])).item() == pytest.approx(1 / room)
