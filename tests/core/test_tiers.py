from __future__ import annotations

import pytest

from quorate.core.errors import RecipeError
from quorate.core.settings import validate_settings
from quorate.core.tiers import Tiers

BOARD = {"name": "board", "speed": "5 Gflop/s", "uplink": "8 Mbit/s", "round_trip": "2 ms"}
SERVER = {"name": "server", "measured_factor": 0.5}


def test_quantities_have_units():
    board, server = validate_settings("cluster", Tiers, {"tier": [BOARD, SERVER]}).tier
    assert (board.speed, board.uplink, board.round_trip, board.has_power) == (5e9, 1e6, 2e-3, False)
    assert (server.measured_factor, server.uplink) == (0.5, None)


@pytest.mark.parametrize(
    ("tiers", "problem"),
    [
        ([BOARD, SERVER | {"speed": 1e9}], 'tier "server" needs `speed`, e.g. "5 Gflop/s", or `measured_factor`'),
        ([BOARD, {"name": "server"}], 'tier "server" needs `speed`'),
        ([SERVER, BOARD], 'tier "server" needs `uplink`'),
        ([BOARD, BOARD], 'two tiers have the name "board"'),
        ([BOARD | {"speed": "5 GHz"}], "write a number with one of the units flop/s"),
        ([], "at least 1 item"),
    ],
)
def test_invalid_tiers_are_refused(tiers, problem):
    with pytest.raises(RecipeError) as error:
        validate_settings("cluster", Tiers, {"tier": tiers})
    assert problem in str(error.value)
