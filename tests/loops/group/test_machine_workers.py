from __future__ import annotations

from types import SimpleNamespace

import pytest

from quorate.engines.processes import identity, machine_node
from quorate.engines.processes.machine_node import describe_machine, group_by_machine
from tests.integrations.launch import require_cases_pass


@pytest.mark.promise
@pytest.mark.processes
@pytest.mark.parametrize("module", ["machine_cases", "shard_cases"])
def test_a_node_is_one_worker(tmp_path, module):
    require_cases_pass(module, tmp_path, package="loops.group", ranks=4)


@pytest.mark.parametrize(
    ("kernels", "hosts", "variable", "numbers", "expected"),
    [
        ("kkkk", "aaaa", "GROUP_RANK", "0011", [[0, 1], [2, 3]]),
        ("kkkk", "aaaa", "NODE_RANK", "0011", [[0, 1], [2, 3]]),
        ("klll", "abbb", "SLURM_NODEID", "0012", [[0], [1], [2], [3]]),
        ("kkll", "abcd", "NODE_RANK", "0011", [[0, 1], [2, 3]]),  # a container for each GPU
        ("kkll", "aaaa", "OTHER", "0123", [[0, 1], [2, 3]]),  # equal host names
        ("kkkk", "abbb", "OTHER", "0123", [[0], [1, 2, 3]]),
    ],
)
def test_nodes_are_known_by_their_kernel_and_their_launcher(monkeypatch, kernels, hosts, variable, numbers, expected):
    descriptions = []
    for kernel, host, number in zip(kernels, hosts, numbers, strict=True):
        for module in (identity, machine_node):
            monkeypatch.setattr(module, "identify_kernel", kernel.lower)
        monkeypatch.setenv(variable, number)
        descriptions.append(describe_machine(SimpleNamespace(host=host)))
    assert group_by_machine(descriptions) == expected
