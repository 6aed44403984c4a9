from __future__ import annotations

import pytest

from quorate.core.errors import RecipeError
from quorate.runs.own_loop._federation.setup import Settings


@pytest.mark.parametrize(
    ("given", "says"),
    [
        ({"perod": 3}, "period"),
        ({"period": 0}, "`period` is 0"),
        ({"steps": 2.5}, "`steps` is 2.5"),
        ({"overlap": 50}, "below `period`"),
        ({"codec": "power_sgd"}, "connections between all workers"),
        ({"codec": ["error_feedback", "own.py:Codec"]}, "runs no user's code"),
        ({"outer_optimizer": {"name": "os:system"}}, "runs no user's code"),
        ({"aggregator": max}, "is an object"),
        ({"aggregator": "fltrust"}, "trust"),
    ],
)
def test_wrong_settings_are_refused(given, says):
    with pytest.raises(RecipeError, match=says):
        Settings.from_arguments("diloco", None, given)


@pytest.mark.parametrize(
    ("aggregator", "needed"), [("mean", 1), ("median", 3), ("multi_krum", 5), ({"name": "bulyan", "f": 2}, 11)]
)
def test_a_round_needs_as_many_workers_as_the_aggregators_theorem(aggregator, needed):
    assert Settings(aggregator=aggregator).count_needed_updates() == needed
