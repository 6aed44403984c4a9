from __future__ import annotations

import numpy as np
import pytest
import torch

from quorate.core.errors import QuorateWarning
from quorate.loops import log


@pytest.fixture(autouse=True)
def no_open_loop(monkeypatch):
    monkeypatch.setattr(log, "RECEIVERS", [])
    monkeypatch.setattr(log, "_DROPPED", set())


def test_only_the_innermost_loop_gets_values_and_keywords_win():
    outer, inner = [], []
    log.RECEIVERS.extend([outer.append, inner.append])
    log.set_late_warning(True)
    log.log()
    log.log({"a": 1, "b": np.array([2.0])}, a=3)
    assert (outer, inner) == ([], [{"a": 3, "b": 2}])
    assert type(inner[0]["b"]) is float


def test_a_name_has_1_to_64_characters():
    assert [log.is_name("x" * each) for each in (0, 1, 64, 65)] == [False, True, True, False]


def test_a_value_is_one_real_number():
    assert all(map(log.is_number, [torch.ones(1, 1), np.uint8(1), np.ones(1, int), np.True_]))
    assert not any(map(log.is_number, [torch.ones(0), torch.tensor(1j), np.ones(2), np.ones(0), np.array(1j), 1j]))


@pytest.mark.parametrize(("values", "reason"), [({"list": [1]}, "not one number"), ({"": 1}, "1 to 64")])
def test_a_dropped_value_is_explained_only_in_a_federation(values, reason):
    log.log_numbers(values)
    log.RECEIVERS.append(print)
    log.log_numbers({"text": "a", "absent": None})
    with pytest.warns(QuorateWarning, match=reason):
        log.log_numbers(values)
