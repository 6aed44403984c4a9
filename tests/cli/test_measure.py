from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest

from quorate.runs.recipe.cluster_file import load_cluster
from tests.commands import call, refusal, result, write_recipe
from tests.forked import as_torchrun


@pytest.fixture
def refused(monkeypatch, capsys):
    """Run a command that must be refused; return what it wrote to standard error."""
    return partial(refusal, monkeypatch, capsys)


@pytest.mark.slow
@pytest.mark.usefixtures("forked_workers")
def test_processes_of_this_machine_are_measured(monkeypatch, capsys, tmp_path):
    recipe, out = write_recipe(tmp_path), tmp_path / "ours.toml"
    out.write_text("# by hand")
    assert call(monkeypatch, "measure", recipe, "--workers", 2, "--out", out, "--json") == 0
    printed = capsys.readouterr()
    assert f"written: {out}; the previous file was kept as `{out}.old`" in printed.err
    assert Path(f"{out}.old").read_text() == "# by hand"
    machines, cluster = result(printed.out)["machines"], load_cluster(out, 2)
    assert len(machines) == 2
    for rank, machine in enumerate(machines):
        for key in ("seconds_per_sample", "uplink", "downlink", "latency"):
            assert cluster.machine_value(rank, key) == pytest.approx(machine[key], rel=0.25, abs=21e-6)
            assert machine[key] > 0


@pytest.mark.slow
def test_ranks_of_torchrun_write_one_file(tmp_path):
    recipe, out = write_recipe(tmp_path), tmp_path / "ours.toml"
    written = as_torchrun("quorate", 2, tmp_path, words=[("measure", recipe, "--out", out)] * 2)
    assert written.count("written: ") == 1
    assert load_cluster(out, 2).transport == "gloo"


@pytest.mark.integration
def test_mistakes_are_refused_before_any_process_starts(refused, tmp_path):
    recipe = write_recipe(tmp_path)
    assert refused("measure", recipe) == (
        "no machines to measure were given\nhint: --workers 4 to measure processes on this machine, or start torchrun"
        " on each machine"
    )
    assert refused("measure", "first_rnu", "--workers", 2) == (
        "there is no recipe `first_rnu`\nhint: did you mean `first_run`?"
    )
    assert refused("measure", recipe, "--workers", 1) == (
        "a single worker has no link that could be measured\nhint: --workers 2"
    )
    assert refused("measure", recipe, "--workers", 2, "--out", tmp_path).startswith(f"can't write to `{tmp_path}`")
