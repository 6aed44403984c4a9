"""A plain run imports the user's modules without patching `os`."""

import sys

import pytest

from quorate.cli.commands import main
from quorate.runs.recipe.recipe import load
from tests.commands import TASK

RECIPE = """
workers = 1
task.name = "own.py:blobs"
program = { name = "synchronous_sgd", steps = 1 }
optimizer = { name = "sgd", lr = 0.1 }
diagnosis.trials = 0
"""


@pytest.mark.integration
def test_os_is_patched_only_where_modules_may_be_reloaded(tmp_path, monkeypatch, capsys):
    log = tmp_path / "patched.txt"
    logging = f"with open({str(log)!r}, 'a') as log:\n    print(hasattr(os.stat, '__wrapped__'), file=log)\n"
    (tmp_path / "own.py").write_text(TASK + logging)
    (tmp_path / "recipe.toml").write_text(RECIPE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["quorate", "run", "recipe.toml"])
    with pytest.raises(SystemExit) as ended:
        main()
    assert not ended.value.code, capsys.readouterr().err
    assert log.read_text().split() == ["False"]
    load(tmp_path / "recipe.toml").task(None)  # imported again, since its inputs are not known
    assert log.read_text().split() == ["False", "True"]
