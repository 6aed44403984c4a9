"""The arguments that say how a step is divided."""

from __future__ import annotations

import pytest

from quorate.core.errors import RecipeError
from quorate.loops.distributed import _read_division, _read_settings
from quorate.loops.division_settings import DivisionSettings


def read(program, federation, **settings):
    if federation is not None:
        settings["workers"] = 2
    return _read_division(_read_settings(program, None, federation, settings), settings)


@pytest.mark.parametrize("federation", [None, "invitation.json"])
@pytest.mark.parametrize(
    ("program", "settings", "expected"),
    [
        ("auto", {}, (True, False, False)),
        ("auto", {"divide": False}, (False, False, False)),
        ("auto", {"max_gain": 1}, (False, False, False)),
        ("auto", {"samples": 10}, (False, False, False)),
        ("auto", {"already_divided": True}, (False, False, True)),
        ("synchronous_sgd", {}, (False, False, False)),
        ("synchronous_sgd", {"cut_batches": True}, (True, True, False)),
    ],
)
def test_only_auto_divides_by_default(program, settings, expected, federation):
    found = read(program, federation, **settings)
    assert found == DivisionSettings(*expected)
    assert type(found.divide) is type(expected[0])


@pytest.mark.parametrize("federation", [None, "invitation.json"])
@pytest.mark.parametrize(
    ("program", "settings", "message"),
    [
        ("auto", {"divide": 4}, "among all workers or not at all"),
        ("auto", {"divide": "4"}, "True or False"),
        ("auto", {"cut_batches": 2}, "True or False"),
        ("auto", {"divide": True, "samples": 10}, "the same data"),
        ("auto", {"divide": False, "cut_batches": True}, "forbids"),
        ("auto", {"divide": True, "already_divided": True}, "nothing is left"),
        ("streaming_sgd", {"divide": True, "adaptive_rate": True}, 'use "auto"'),
        ("diloco", {"divide": True, "period": 8}, "can't make up for"),
    ],
)
def test_wrong_settings_are_refused(program, settings, message, federation):
    with pytest.raises(RecipeError, match=message):
        read(program, federation, **settings)
