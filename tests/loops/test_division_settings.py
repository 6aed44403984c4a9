"""The arguments that say how a step is divided."""

from __future__ import annotations

import pytest

from quorate.core.errors import RecipeError
from quorate.loops.distributed import _read_division, _read_settings
from quorate.loops.division_settings import DivisionSettings


def read(program, federation, **settings):
    return _read_division(_read_settings(program, None, federation, settings), settings)


@pytest.mark.parametrize("federation", [None, "invitation.json"])
@pytest.mark.parametrize(
    ("program", "settings", "expected"),
    [
        ("auto", {}, (True, False, False)),
        ("auto", {"divide": 4}, (4, False, False)),
        ("auto", {"divide": 1}, (False, False, False)),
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
        ("auto", {"divide": 0}, "a number of parts"),
        ("auto", {"divide": "4"}, "a number of parts"),
        ("auto", {"cut_batches": 2}, "True or False"),
        ("auto", {"divide": True, "samples": 10}, "the same data"),
        ("auto", {"divide": False, "cut_batches": True}, "forbids"),
        ("auto", {"divide": 2, "already_divided": True}, "nothing is left"),
        ("synchronous_sgd", {"divide": 2}, "among all workers"),
        ("diloco", {"divide": True, "period": 8}, "can't make up for"),
    ],
)
def test_wrong_settings_are_refused(program, settings, message, federation):
    with pytest.raises(RecipeError, match=message):
        read(program, federation, **settings)
