"""The server's answer to a round."""

from __future__ import annotations

import pytest
import torch

from quorate.programs.rounds.coding import Coding
from quorate.programs.rounds.outer_model import OuterModel
from quorate.programs.rounds.rule import Total
from quorate.programs.scaling.measure import Measured
from tests.programs.rounds.parts import (
    ADAPTIVE,
    WHOLE,
    contribute,
    make_change,
    make_method,
    make_parts,
    make_round,
    read_lists,
    vary,
)


@pytest.mark.parametrize(
    ("pace", "has_same_codec", "is_measured"), [(ADAPTIVE, True, True), (WHOLE, True, False), (ADAPTIVE, False, False)]
)
def test_an_adaptive_rate_gets_the_weighted_agreement_of_changes_with_one_codec(pace, has_same_codec, is_measured):
    method = make_method()
    first = make_change(method, [3.0, 4.0])
    second = make_change(method, [5.0, 0.0])
    if has_same_codec:
        second = second._replace(fragment=first.fragment)
    contributions = {1: contribute(first), 2: contribute(second), 3: contribute(None)}
    round = make_round(contributions, weights={1: 0.375, 2: 0.125, 3: 0.5})
    answer = OuterModel(method, {"model": make_parts()}).update(round, Coding(method, pace), 0, pace)
    assert read_lists(answer.messages) == {"0.0": [1.75, 1.5]}
    # The mean direction is (0.7, 0.6), and weights of 3 to 1 have the noise of 16 / 10 equal ones.
    assert answer.agreement == ({0: pytest.approx((0.85, 25, 1.6))} if is_measured else {})


@pytest.mark.parametrize("pace", [WHOLE, ADAPTIVE])
def test_a_total_counts_with_the_weights_of_its_workers(pace):
    method = make_method()
    model = OuterModel(method, {"model": make_parts()})
    total = Total(make_change(method, [8.0, -4.0]), 3.0, {"statistics": torch.tensor([7.0])}, Measured(0.6, 2.0, 2))
    round = make_round({1: contribute(), 2: contribute()}, weights={1: 0.5, 2: 0.25, 3: 0.25}, totals={0: total})
    answer = model.update(round, Coding(method, pace), 0, pace)
    assert read_lists(answer.messages) == {"0.0": [2, -1], "statistics": [7]}
    assert model.tensors["statistics"] == 7
    assert answer.agreement == ({0: total.measured} if pace.adaptive_rate else {})


def test_the_answer_to_several_totals_has_all_their_fragments():
    method = make_method()
    pace = vary(WHOLE, fragments=2)
    coding = Coding(method, pace)
    totals = {}
    for fragment, value in enumerate([3.0, 5.0]):
        change = make_change(method, [value])._replace(fragment=coding.get_fragment(fragment, is_up=True))
        totals[fragment] = Total(change, 1.0, {}, Measured(1.0, 0.0))
    contributions = {fragment: {1: contribute()} for fragment in totals}
    round = make_round(weights={1: 1.0}, totals=totals)._replace(contributions=contributions)
    answer = OuterModel(method, {"model": make_parts()}).update(round, coding, 0, pace)
    assert read_lists(answer.messages) == {"0.0": [3], "1.0": [5]}
