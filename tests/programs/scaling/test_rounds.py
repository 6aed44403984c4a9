"""The derived numbers and the limits of rounds."""

from __future__ import annotations

import pytest

from quorate.core.errors import RecipeError
from quorate.programs.scaling.rounds import Rounds


def test_the_age_is_half_a_cycle_and_the_overlap():
    rounds = Rounds(3, 5, overlap=2, lookahead=4.75)
    assert (rounds.cycle, rounds.age, rounds.stretch) == (15, 9.5, 1.5)


def test_a_description_names_only_an_interval_above_one():
    assert Rounds(2).describe() == "streaming_sgd, 2 fragments"
    assert Rounds(1, 2).describe() == "streaming_sgd, 1 fragment, a round every 2 steps"


def test_settings_at_their_limits_are_valid():
    Rounds(1, 1, overlap=1, lookahead=0).require_valid()
    Rounds(3, 2, overlap=6, lookahead=12).require_valid()


@pytest.mark.parametrize(
    ("rounds", "text"),
    [
        (Rounds(0), "`fragments` is"),
        (Rounds(3, 0), "`interval` is"),
        (Rounds(3, 1, overlap=0), "to `fragments`, which is 3; got 0"),
        (Rounds(3, 2, overlap=7), "times `interval`, which is 6; got 7"),
        (Rounds(3, 2, lookahead=7.5), "which is 7; got 7.5"),
        (Rounds(3, 2, lookahead=-0.5), "which is 7; got -0.5"),
    ],
)
def test_settings_beyond_their_limits_are_refused(rounds, text):
    with pytest.raises(RecipeError, match=text):
        rounds.require_valid()
