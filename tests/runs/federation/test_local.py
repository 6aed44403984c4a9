from __future__ import annotations

import pytest

from quorate.runs import run_folder
from tests.commands import output_of, result
from tests.runs.federation.recipes import write_recipe


@pytest.mark.processes
def test_a_run_with_processes_of_this_machine_equals_the_simulation_bitwise(tmp_path):
    recipe = write_recipe(tmp_path, 4)
    code, out, err = output_of("run", recipe, "--workers", 3, "--out", tmp_path / "real", "--json")
    assert code == 0, err
    code, simulated, err = output_of("run", recipe, "--out", tmp_path / "simulated", "--json")
    assert code == 0, err
    assert result(out)["parameters_sha256"] == result(simulated)["parameters_sha256"]
    assert result(out)["bytes"] == result(simulated)["bytes"]
    facts = run_folder.read(tmp_path / "real")
    assert (facts["status"], facts["engine"], facts["here"]) == ("finished", "federation", True)
    assert "after 4 rounds of 3 clients" in out
    assert sorted(path.name for path in (tmp_path / "real" / "clients").iterdir()) == ["0", "1", "2"]
