from __future__ import annotations

from pathlib import Path

import pytest

from quorate.cli.federation_audits import audit
from quorate.core.errors import RecipeError
from quorate.loops.federation.audits import command
from quorate.runs.federation import auditor


@pytest.fixture
def started(monkeypatch):
    """The identity, the script or recipe, the home, the clients and the timeout of each auditor."""
    started = []

    async def run_auditor(*arguments, give_up, log):
        started.append((*arguments, give_up))

    monkeypatch.setattr("quorate.network.identity.credentials.ClientIdentity.load", lambda path: path.name)
    monkeypatch.setattr("quorate.runs.run.load_recipe", lambda path, seed, _: (path.name, seed))
    monkeypatch.setattr("quorate.runs.recipe.private_defaults.with_private_defaults", lambda recipe: recipe)
    monkeypatch.setattr(auditor, "read_clients", str)
    monkeypatch.setattr(auditor, "run_auditor", run_auditor)
    monkeypatch.setattr(command, "audit_script", lambda *each: started.append(each[:5]))
    return started


def test_a_script_is_audited_in_the_home_beside_the_bundle(started, tmp_path):
    audit(tmp_path / "lab.json", Path("own/train.py:build"), Path("clients"), give_up=9)
    assert started == [("lab.json", "own/train.py:build", tmp_path / "lab-home", "clients", 9)]


def test_only_a_recipe_takes_a_seed(started, tmp_path):
    audit(tmp_path / "lab.json", Path("run.toml"), Path("clients"), tmp_path / "home", give_up=9, seed=3)
    assert started == [("lab.json", ("run.toml", 3), tmp_path / "home", "clients", 9)]
    with pytest.raises(RecipeError, match="leave out `--seed`"):
        audit(tmp_path / "lab.json", Path("train.py:build"), Path("clients"), seed=0)
