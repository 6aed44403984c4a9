from __future__ import annotations

from itertools import pairwise

import pytest
import torch

from quorate.core.errors import RunError
from quorate.loops.federation.server.earlier_models import EarlierModels
from quorate.programs.rounds.messages import Pace
from quorate.programs.rounds.record import Record


def keep(earlier, steps, total, seconds=0.0, **fields):
    for step in steps:
        if earlier.is_due(step, seconds * step, total):
            record = Record(training=1, version=step, step=step, pace=Pace(period=1, fragments=1), **fields)
            earlier.add(record, {"parameters": torch.tensor([step])})
    return earlier.list_steps()


@pytest.mark.parametrize(("total", "seconds"), [(1000, 0.0), (None, 0.0), (10**9, 20.0)])
def test_eight_models_cover_the_run_and_recent_ones_lie_closer(tmp_path, total, seconds):
    steps = keep(EarlierModels(tmp_path), range(1000), total, seconds)
    gaps = [later - earlier for earlier, later in pairwise(steps)]
    assert len(steps) == 8
    assert steps[0] <= 250 < 750 <= steps[-1]
    assert total is None or gaps[-1] == min(gaps)
    record, model = EarlierModels(tmp_path).load(steps[3])
    assert record.step == model["parameters"].item() == steps[3]
    with pytest.raises(RunError, match="no model of step 7777"):
        EarlierModels(tmp_path).load(7777)


def test_abandoned_models_stay_until_the_run_has_passed_them(tmp_path):
    assert keep(EarlierModels(tmp_path), range(45), 100) == [0, 10, 20, 30, 40]
    returned = {"generation": 1, "returned_to": 10}
    assert keep(EarlierModels(tmp_path), range(11, 30, 3), 100, **returned) == [0, 10, 20, 30, 40]
    assert keep(EarlierModels(tmp_path), range(30, 45, 3), 100, **returned) == [0, 10, 20, 42]
