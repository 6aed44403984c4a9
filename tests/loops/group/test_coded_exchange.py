"""Coded gradients of scripts in a process group."""

from __future__ import annotations

import pytest
import torch

import quorate
from quorate.core.errors import QuorateError
from tests.integrations.launch import require_cases_pass


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("ranks", [3, pytest.param(4, marks=pytest.mark.slow)])
def test_in_a_process_group(tmp_path, ranks):
    require_cases_pass("coded_cases", tmp_path, package="loops.group", ranks=ranks)


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"bits": 3}, "one of 2, 4, 8, 32"),
        ({"bits": True}, "one of 2, 4, 8, 32"),
        ({"bits": 2, "program": "auto"}, "chooses itself"),
        ({"bits": 2, "codec": "int8"}, "replaces the codec"),
        ({"bits": 2, "aggregator": "median"}, "replaces the codec"),
        ({"summary": "."}, "path of a file"),
    ],
)
def test_a_single_process_refuses_wrong_settings(settings, problem):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    with pytest.raises(QuorateError, match=problem), quorate.distributed(model, optimizer, **settings):
        pass
