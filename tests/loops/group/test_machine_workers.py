from __future__ import annotations

from types import SimpleNamespace

import pytest

from quorate.engines.processes._machine_node import describe_machine, group_by_machine
from tests.integrations.launch import require_cases_pass


@pytest.mark.promise
@pytest.mark.processes
@pytest.mark.parametrize("module", ["machine_cases", "shard_cases"])
def test_a_node_is_one_worker(tmp_path, module):
    require_cases_pass(module, tmp_path, package="loops.group", ranks=4)


@pytest.mark.parametrize(
    ("variable", "numbers", "expected"),
    [
        ("GROUP_RANK", "0011", [[0], [1], [2, 3]]),
        ("SLURM_NODEID", "0112", [[0], [1, 2], [3]]),
        ("OTHER", "0123", [[0], [1, 2, 3]]),
    ],
)
def test_nodes_are_known_by_their_launcher_and_their_host(monkeypatch, variable, numbers, expected):
    descriptions = []
    for host, number in zip("abbb", numbers, strict=True):
        monkeypatch.setenv(variable, number)
        descriptions.append(describe_machine(SimpleNamespace(host=host)))
    assert group_by_machine(descriptions) == expected
