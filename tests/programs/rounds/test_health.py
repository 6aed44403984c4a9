"""The limit of the first changes of an optimizer like Adam."""

from __future__ import annotations

import pytest
import torch

from quorate.programs.rounds.health import Health
from quorate.programs.rounds.member import Member
from quorate.programs.rounds.messages import Hello
from tests.programs.rounds.parts import WHOLE, Observer, contribute, make_method, make_round


def is_used(size, rate, part="parameters", has_bounded_steps=True, is_continued=False):
    """Screen the first change of a model whose entries are 2; it may be 9 times the usual size."""
    method = make_method(outlier_ratio=3.0, has_bounded_steps=has_bounded_steps)
    health = Health(method, Observer(), {1: Member(Hello(process=0), is_fresh=True)})
    round = make_round({1: contribute(rate=rate)._replace(largest={part: size})})
    return (
        health.screen(round, {part: torch.full((2,), 2.0)}, WHOLE, is_continued).contributions[0][1].change is not None
    )


@pytest.mark.parametrize(("rate", "is_continued", "limit"), [(0.1, False, 18), (5.0, False, 45), (5.0, True, 18)])
def test_a_first_change_is_limited_by_the_weights_or_in_a_new_run_by_the_rate(rate, is_continued, limit):
    assert is_used(limit - 1, rate, is_continued=is_continued)
    assert not is_used(limit + 1, rate, is_continued=is_continued)


def test_statistics_and_other_optimizers_have_no_first_limit():
    assert is_used(1e6, 0.1, part="statistics")
    assert is_used(1e6, 0.1, has_bounded_steps=False)
