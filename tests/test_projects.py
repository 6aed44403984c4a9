"""Ordinary PyTorch scripts, unchanged: as recipes in simulations and on processes, and in loops of their own."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest
import tomli_w

from quorate.runs import run as runs
from quorate.runs.recipe.recipe import parse
from tests.forked import as_torchrun

PROJECTS = Path(__file__).parents[1] / "examples" / "projects"
NAMES = sorted(path.stem for path in PROJECTS.glob("*.py"))
SHORTER = {
    "images": ("range(4)", "range(1)"),
    "language": ("range(200)", "range(10)"),
    "sequences": ("range(6)", "range(1)"),
}


def short(name: str) -> str:
    """Return a project's recipe with few steps."""
    whole = tomllib.loads((PROJECTS / f"{name}.toml").read_text())
    whole["program"] = {**whole["program"], "steps": 4}
    whole["program"].pop("epochs", None)
    whole["record"] = {"evaluate": 0}
    whole.pop("early_stopping", None)
    return tomli_w.dumps(whole)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("without_reports")
@pytest.mark.parametrize("name", NAMES)
def test_a_script_is_trained_by_a_recipe_on_all_engines(tmp_path, name):
    recipe = parse(short(name), name, PROJECTS)
    results = [runs.simulate(recipe, 2, tmp_path / "simulated"), runs.processes(recipe, 2, tmp_path / "processes")]
    assert results[0]["parameters_sha256"] == results[1]["parameters_sha256"]
    assert results[0]["metrics"] == pytest.approx(results[1]["metrics"])


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("name", NAMES)
def test_a_script_s_own_loop_runs_on_two_processes_with_two_lines_more(tmp_path, name):
    lines = (PROJECTS / f"{name}.py").read_text().replace(*SHORTER.get(name, ("", ""))).splitlines()
    start = next(
        place for place in range(lines.index("def main() -> None:"), len(lines)) if lines[place].startswith("    for ")
    )
    end = next(place for place in range(start + 1, len(lines)) if not lines[place].startswith("     "))
    loop = ["    " + line for line in lines[start:end]]
    script = [
        *lines[:start],
        "    import quorate",
        "    with quorate.distributed(model, optimizer):",
        *loop,
        *lines[end:],
    ]
    (tmp_path / "script.py").write_text("\n".join(script))
    output = as_torchrun("tests.engines.processes.script_program", 2, tmp_path, SCRIPT=str(tmp_path / "script.py"))
    printed = re.findall(r"test .+?(?=test |$)", output, re.MULTILINE)  # both may write at the same time
    assert len(printed) == 2
    assert printed[0] == printed[1]
