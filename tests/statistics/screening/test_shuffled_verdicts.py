"""Where the position of a failed test would show a person's value, the server sees a random one."""

from contextlib import suppress

import numpy as np
import pytest

from quorate.core.errors import DataError
from quorate.statistics.disclosure.screening.scope import COMBINATIONS
from quorate.statistics.screening import procedure
from quorate.tasks.formula.parsing import parse_formula
from tests.statistics.screening.wards import PILOT, ROWS, Wards


@pytest.mark.integration
@pytest.mark.parametrize("test", ["tails", "term_pairs"])
def test_failed_positions_vary_within_their_blocks(monkeypatch, test):
    verdicts = []
    decode = procedure.decode_verdicts

    def record(messages):
        verdicts.append(decode(messages))
        return verdicts[-1]

    monkeypatch.setattr(procedure, "decode_verdicts", record)
    wards = Wards()
    wards.age = np.append(97, np.linspace(30, 80, ROWS - 1))
    wards.dose = np.arange(ROWS) % 2.0 * (wards.job != PILOT)
    wards.job[1] = PILOT
    wards.dose[1] = 1
    positions = set()
    for _ in range(12):
        verdicts.clear()
        with suppress(DataError):
            wards.screen(formula=parse_formula("died ~ job + dose * I(age > 55)"))
        tests = wards.scope.list_tests(COMBINATIONS)[test]
        blocks = np.broadcast_to(tests.blocks, tests.shape).ravel()
        has_passed = next(each for each, _ in verdicts if each.shape == blocks.shape)
        positions.add(tuple(np.flatnonzero(~has_passed)))
        if len(positions) == 2:
            break
    first, second = (sorted(blocks[list(each)]) for each in positions)
    assert first == second
