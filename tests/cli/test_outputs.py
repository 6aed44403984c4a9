"""No command or function overwrites its input."""

from pathlib import Path

import pytest

import quorate
from quorate.cli.commands import application
from quorate.core.errors import RunError
from quorate.core.own_inputs import protect_inputs, require_no_input
from quorate.tasks.readers import open_file
from tests.runs.model.samples import TABLE, train, write_bert, write_table


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    recipe = 'task = {name = "own.py:task", file = "t*.csv", folder = "images"}'
    texts = {"r.toml": recipe, "old/recipe.toml": recipe, "old/run.json": '{"data": "d", "recipe_folder": "."}'}
    names = ["new.csv", "x.npz", "own.py", "claim.json", "d/t1.csv", "d/p.csv", "d/images/a/1.png", "d/images/p.csv"]
    names += ["old/coefficients.csv", "old/personal/0.safetensors", "old/model.safetensors", "old/report.html"]
    for name, text in (dict.fromkeys(names, "") | texts).items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
    Path("soft.csv").symlink_to("new.csv")
    Path("hard.csv").hardlink_to("new.csv")


@pytest.mark.integration
@pytest.mark.parametrize(
    "line",
    [
        "predict old new.csv --out d/../new.csv",
        "predict old soft.csv --out new.csv",
        "predict old new.csv --out hard.csv",
        "predict old n*.csv --out new.csv",
        "predict old x.npz --private --out x.npz",
        "predict old --out d/t1.csv",
        "predict old new.csv --out old/coefficients.csv",
        "export old --out old/personal/0.safetensors",
        "export old --out own.py",
        "report old --out d/images/a/1.png",
        "compare r.toml r.toml --data d --table d/t1.csv",
        "sweep r.toml seed=1,2 --out own.py",
        "measure r.toml --workers 2 --out r.toml",
        "proof challenge claim.json --out claim.json",
        "proof challenge . --out claim.json",
        "proof calibrate own.py:loop --out own.py",
        "federation predict claim.json --inputs new.csv --out new.csv",
    ],
)
def test_commands_refuse_their_inputs(line):
    with pytest.raises(RunError, match="would be lost"):
        application(line.split()[0])(line.split(), standalone_mode=False)


def test_earlier_results_are_replaced_unless_they_were_read():
    results = ["d/p.csv", "d/images/p.csv", "old/model.safetensors", "old/report.html"]
    with protect_inputs(["old"], results), open_file(Path("d/p.csv")), pytest.raises(RunError, match="an input"):
        require_no_input(Path("d/p.csv"))
    require_no_input(Path("d/p.csv"))


def test_functions_refuse_their_inputs():
    with pytest.raises(RunError, match="would be lost"):
        quorate.compare("r.toml", data="d", out="d/t1.csv")
    with pytest.raises(RunError, match="would be lost"):
        quorate.sweep({"task": {"file": "t1.csv"}}, {"seed": [1]}, data="d", out="d/t1.csv")


@pytest.mark.integration
def test_export_spares_the_base_model(tmp_path):
    write_table(tmp_path)
    base = write_bert(tmp_path / "base")
    run = train(tmp_path, task=TABLE | {"name": "text", "column": "ward", "model": str(base)})
    for path in ("base", "base/model.safetensors", "run/pretrained"):
        with pytest.raises(RunError, match="would be lost"):
            run.export(path)
    run.export("run/model")
    run.export("run/model")


def test_a_recursive_pattern_protects_files_at_any_depth():
    with protect_inputs(["**/*.png"]), pytest.raises(RunError, match="would be lost"):
        require_no_input(Path("d/images/a/1.png"))
