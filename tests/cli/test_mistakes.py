from __future__ import annotations

import struct
from functools import partial

import pytest

from quorate.core import checkpoint, registry
from quorate.runs import run_folder
from tests.commands import call, refusal, write_recipe

PROGRAMS = "known: " + ", ".join(f"`{name}`" for name in sorted(registry.names("program")))
SGD = {"name": "sgd", "lr": 0.2}
STEPS = {"name": "synchronous_sgd", "steps": 20}


@pytest.fixture
def refused(monkeypatch, capsys):
    """Run a command that must be refused; return what it wrote to standard error."""
    return partial(refusal, monkeypatch, capsys)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"sed": 7}, "unknown key `sed` in recipe `first_run`\nhint: did you mean `seed`?"),
        (
            {"task": {"name": "digits", "hiden": 9}},
            "unknown setting `hiden` of `digits`\nhint: did you mean `hidden`?",
        ),
        ({"optimizer": SGD | {"momentun": 0.9}}, "unknown setting `momentun` of `sgd`\nhint: did you mean `momentum`?"),
        (
            {"task": {"name": "digits", "weight": "a.safetensors"}},
            "unknown setting `weight` of `digits`\nhint: did you mean `weights`?",
        ),
        ({"optimizer": SGD | {"clip": 1}}, "unknown setting `clip` of `sgd`\nhint: did you mean `clip_norm`?"),
        (
            {"program": {"name": "synchronous_sgd", "epoch": 5}},
            "unknown setting `epoch` of `synchronous_sgd`\nhint: did you mean `epochs`?",
        ),
        (
            {"program": STEPS | {"name": "syncronous_sgd"}},
            "unknown program `syncronous_sgd`\nhint: did you mean `synchronous_sgd`?",
        ),
        ({"optimizer": {"name": "sdg"}}, "unknown optimizer `sdg`\nhint: did you mean `sgd`?"),
        ({"task": {"name": "digit"}}, "unknown task `digit`\nhint: did you mean `digits`?"),
        ({"partition": {"name": "idd"}}, "unknown partition `idd`\nhint: did you mean `iid`?"),
        ({"aggregator": {"name": "meann"}}, "unknown aggregator `meann`\nhint: did you mean `mean`?"),
        ({"codec": [{"name": "identiti"}]}, "unknown codec `identiti`\nhint: did you mean `identity`?"),
        ({"program": STEPS | {"steps": "many"}}, "[program] `steps`: input should be a valid integer, got 'many'"),
        ({"program": STEPS | {"steps": True}}, "[program] `steps`: input should be a valid integer, got True"),
        ({"program": STEPS | {"steps": 0}}, "`steps` must be at least 1, got 0\nhint: steps = 300"),
        (
            {"program": {"name": "synchronous_sgd"}},
            "`synchronous_sgd` needs `steps`, which is missing in [program]",
        ),
        ({"optimizer": SGD | {"lr": "fast"}}, "[optimizer] `lr`: input should be a valid number, got 'fast'"),
        ({"optimizer": SGD | {"lr": -1}}, "optimizer `sgd` refuses its settings: Invalid learning rate: -1"),
        ({"program": None}, f"recipe `first_run` has no [program]\nhint: {PROGRAMS}"),
        ({"program": {"steps": 20}}, f"[program] needs `name`, a string, got None\nhint: {PROGRAMS}"),
        ({"program": "gossip"}, "`program` must be a table, got 'gossip'\nhint: [program]\nname = \"...\""),
        (
            {"optimizer": None},
            'program `synchronous_sgd` needs an [optimizer]\nhint: [optimizer]\nname = "sgd"\nlr = 0.1',
        ),
        (
            {"topology": {"name": "ring"}},
            "program `synchronous_sgd` has no use for [topology]\nhint: leave out [topology]",
        ),
        ({"period": {"name": "every"}}, "program `synchronous_sgd` has no use for [period]\nhint: leave out [period]"),
        (
            {"codec": {"name": "identity"}},
            "codecs are written as [[codec]], one table each, in their order",
        ),
        ({"seed": -1}, "`seed`: input should be greater than or equal to 0, got -1"),
        ({"seed": "7"}, "`seed`: input should be a valid integer, got '7'\nhint: seed = 7"),
        ({"workers": 0}, "a run needs at least one worker, got workers = 0\nhint: workers = 8"),
        ({"workers": 2.5}, "`workers`: input should be a valid integer, got 2.5"),
        (
            {"workers": 2000},
            "2000 workers can't share 1438 training samples: each needs at least one\nhint: use at most 1438 workers",
        ),
        (
            {"cluster": {"latency": "10 parsecs"}},
            "[cluster] `latency`: write a number with one of the units s, ms, us, ns, min, h, not '10 parsecs'",
        ),
        (
            {"cluster": {"seconds_per_sample": "10 parsecs"}},
            "[cluster] `seconds_per_sample`: write a number with one of the units s, ms, us, ns, min, h,"
            " not '10 parsecs'",
        ),
        (
            {"cluster": {"uplink": "-5 Mbit/s"}},
            "[cluster] `uplink`: write a number with one of the units bit/s, kbit/s, Mbit/s, Gbit/s, B/s, kB/s, MB/s,"
            " GB/s, not '-5 Mbit/s'",
        ),
        ({"cluster": {"latency": True}}, "[cluster] `latency`: input should be a valid number, got True"),
        ({"cluster": {"latencies": "1 ms"}}, "unknown key `latencies` in [cluster]\nhint: did you mean `latency`?"),
        ({"record": {"metrics": 0}}, "[record] `metrics`: input should be greater than or equal to 1, got 0"),
        (
            {"record": {"metrics": "10"}},
            "[record] `metrics`: input should be a valid integer, got '10'\nhint: metrics = 10",
        ),
        ({"processes": {"threads": True}}, "[processes] `threads`: input should be a valid integer, got True"),
        ({"processes": {"device": "gpu"}}, "[processes] `device`: input should be 'cpu', 'cuda' or 'auto', got 'gpu'"),
        ({"record": 5}, "`record` must be a table, got 5\nhint: [record]"),
    ],
)
def test_a_wrong_recipe_is_refused(changes, says, refused, tmp_path):
    err = refused("run", write_recipe(tmp_path, changes), "--out", tmp_path / "run")
    assert err == says
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        (["--simulate", 0], "a run needs at least one worker, got 0\nhint: --simulate 8"),
        (["--workers", 0], "a run needs at least one worker, got 0\nhint: --simulate 8"),
        (["--simulate", 2, "--workers", 2], "--simulate and --workers exclude each other\nhint: give one of them"),
        (["--seed", -1], "--seed: input should be greater than or equal to 0, got -1"),
        (
            ["--simulate", 2000],
            "2000 workers can't share 1438 training samples: each needs at least one\nhint: use at most 1438 workers",
        ),
        (
            ["--workers", 2000],
            "2000 workers can't share 1438 training samples: each needs at least one\nhint: use at most 1438 workers",
        ),
    ],
)
def test_wrong_flags_are_refused(flags, says, refused, tmp_path):
    assert refused("run", write_recipe(tmp_path), "--out", tmp_path / "run", *flags) == says
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize("flag", ["--simulate", "--workers"])
def test_torchrun_decides_how_many_workers_there_are(flag, refused, monkeypatch, tmp_path):
    for name, value in {"RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1"}.items():
        monkeypatch.setenv(name, value)
    assert refused("run", write_recipe(tmp_path), flag, 4) == (
        "under torchrun, the number of workers is set by torchrun\nhint: leave out --simulate and --workers"
    )


@pytest.mark.parametrize("words", [["run"], ["run", "x.toml", "--simulat", "2"], ["walk"], ["compare", "--simulate"]])
def test_wrong_usage_ends_with_status_2(words, monkeypatch, capsys):
    assert call(monkeypatch, *words) == 2
    out, err = capsys.readouterr()
    assert "Traceback" not in out + err
    assert f"hint: `quorate {words[0]} --help`" in err or words == ["walk"]


@pytest.mark.integration
@pytest.mark.parametrize("url", ["s3://bucket/run", "az://bucket"])
def test_a_url_is_no_run_folder(url, refused, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    assert refused("run", write_recipe(tmp_path), "--out", url).startswith(f"`{url}` is a URL")
    assert not list(tmp_path.glob("*:"))


def test_tasks_of_srun_are_told_that_they_train_alone(monkeypatch, capsys, tmp_path):
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", "2")
    call(monkeypatch, "run", str(tmp_path / "missing.toml"))
    assert "srun has started 2 processes" in capsys.readouterr().err


def test_a_script_is_no_recipe(refused, tmp_path):
    (tmp_path / "train.py").write_text("import torch\n")
    assert refused("run", tmp_path / "train.py") == (
        f"`{tmp_path / 'train.py'}` is a Python script, not a recipe"
        '\nhint: write a TOML file with name = "script" and file = "train.py" in [task], and give that'
    )


@pytest.mark.parametrize("typed", ["recpe.toml", "recipe", "recipes.toml"])
def test_a_recipe_with_a_similar_name_is_suggested(typed, refused, monkeypatch, tmp_path):
    write_recipe(tmp_path).rename(tmp_path / "recipe.toml")
    monkeypatch.chdir(tmp_path)
    assert refused("run", typed) == f"there is no recipe `{typed}`\nhint: did you mean `recipe.toml`?"
    wanted = tmp_path / "recipe.toml"
    assert refused("run", tmp_path / "recpe.toml").endswith(f"hint: did you mean `{wanted}`?")


def test_a_missing_recipe_is_named(refused, tmp_path):
    path = tmp_path / "none.toml"
    assert refused("run", path) == f"there is no recipe `{path}`\nhint: `quorate list` shows the ready ones"
    assert refused("run", tmp_path) == f"recipe `{tmp_path}` can't be read: [Errno 21] Is a directory: '{tmp_path}'"
    (tmp_path / "run.json").touch()
    assert refused("run", tmp_path).endswith(f"hint: it is the folder of a run: quorate resume {tmp_path}")


def test_invalid_toml_error_names_line_and_column(refused, tmp_path):
    (tmp_path / "r.toml").write_text("seed = 7\nworkers 8\n")
    assert refused("check", tmp_path / "r.toml") == (
        "recipe `r` is not valid TOML: Expected '=' after a key in a key/value pair (at line 2, column 9)"
    )
    (tmp_path / "r.toml").write_bytes(b"seed = 7 # \xff\n")
    assert refused("check", tmp_path / "r.toml").startswith(f"`{tmp_path / 'r.toml'}`: line 1 is not UTF-8")


IMAGES = "train-images-idx3-ubyte"


@pytest.mark.integration
def test_missing_or_damaged_data_is_named(refused, monkeypatch, tmp_path):
    monkeypatch.delenv("QUORATE_DATA", raising=False)
    recipe = write_recipe(tmp_path, {"task": {"name": "mnist"}})
    assert refused("run", recipe) == (
        "this task reads files, but no data folder was given\nhint: give --data FOLDER or set QUORATE_DATA"
    )
    data = tmp_path / "data"
    assert refused("run", recipe, "--data", data) == (
        f"data folder `{data}` does not exist\nhint: give a folder that exists with --data FOLDER or QUORATE_DATA"
    )
    data.mkdir()
    assert refused("run", recipe, "--data", data) == (
        f"data folder `{data}` holds no `mnist/{IMAGES}` or `mnist/{IMAGES}.gz` or `./{IMAGES}` or `./{IMAGES}.gz`"
        "\nhint: put the file there, or give another --data FOLDER"
    )
    (data / IMAGES).write_bytes(struct.pack(">4I", 2051, 10, 28, 28) + bytes(700))
    (data / "train-labels-idx1-ubyte").write_bytes(struct.pack(">2I", 2049, 10) + bytes(10))
    monkeypatch.setenv("QUORATE_DATA", str(data))
    assert refused("run", recipe, "--workers", 2) == (
        f"`{data / IMAGES}` is truncated: the header states the shape (10, 28, 28), 7840 bytes,"
        " but at most 700 can follow\nhint: get the file again: it is damaged, or of another format than its name says"
    )


OWN = """
import torch
from torch import nn
from torch.nn import functional
from quorate.tasks import Data, Task

x, y = torch.randn(40, 3), torch.arange(40) % 2
data = Data(x, y)


def vector():
    loss = lambda output, y: functional.cross_entropy(output, y, reduction="none")
    return Task(lambda: nn.Linear(3, 2), loss, data, data)


def infinite(*, after: int = 12):  # the trials before the first step call the loss, too
    calls = 0

    def loss(output, y):
        nonlocal calls
        calls += 1
        return functional.cross_entropy(output, y) * (float("nan") if calls > 2 * after else 1)

    return Task(lambda: nn.Linear(3, 2), loss, data, data)


def wrong():
    return 5


def broken():
    raise KeyError("pixels")


def strange(*, data: "Missing" = None):
    return 5


number = 5
"""


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "says"),
    [
        ("none.py:vector", "task `none.py:vector`: there is no file {folder}/none.py or {cwd}/none.py"),
        ("own.py:victor", "task `own.py:victor`: `own.py` holds no `victor`\nhint: did you mean `vector`?"),
        ("own.py:wrong", "task `own.py:wrong` must return a quorate.tasks.Task, got 5"),
        ("own.py:broken", "task `own.py:broken` failed: KeyError: 'pixels'"),
        (
            "own.py:number",
            "task `own.py:number` must be a function or class, but is a `int`\nhint: name a function that returns it",
        ),
        (
            "own.py:strange",
            "task `own.py:strange` can't be used: NameError: name 'Missing' is not defined"
            "\nhint: name a function whose annotations can be read",
        ),
        (
            "bad.py:task",
            "task `bad.py:task`: {folder}/bad.py can't be run: ZeroDivisionError: division by zero",
        ),
        (
            "no_such_module:task",
            "task `no_such_module:task`: No module named 'no_such_module'"
            "\nhint: name a module that can be imported from here, or a file: `file.py:part`",
        ),
        ("json:task", None),
        ("json:dumps", "`dumps` needs `obj`, which is missing in [task]"),
        (
            "own.py:vector",
            "rank 0, step 1: the loss must be a scalar tensor, got a tensor of shape (20,)"
            "\nhint: end the loss with `.mean()`\nrun:   {folder}/run, without a checkpoint: it would begin again",
        ),
    ],
)
def test_errors_in_a_user_task_are_reported(name, says, refused, monkeypatch, tmp_path):
    (tmp_path / "own.py").write_text(OWN)
    (tmp_path / "bad.py").write_text("1 / 0")
    monkeypatch.chdir(tmp_path.parent)
    recipe = write_recipe(tmp_path, {"task": {"name": name}})
    err = refused("run", recipe, "--simulate", 2, "--out", tmp_path / "run")
    if says is None:
        assert err.startswith("task `json:task`: `json` holds no `task`\nhint: ")
    else:
        assert err == says.format(folder=tmp_path, cwd=tmp_path.parent)


@pytest.mark.integration
def test_a_loss_that_is_not_finite_stops_the_run_and_keeps_the_checkpoint(refused, tmp_path):
    (tmp_path / "own.py").write_text(OWN)
    recipe, out = write_recipe(tmp_path, {"task": {"name": "own.py:infinite"}}), tmp_path / "run"
    err = refused("run", recipe, "--simulate", 2, "--out", out)
    step = int(err.split(", step ")[1].split(":")[0])
    assert 9 <= step <= 11
    problem = f"rank {err.split()[1].rstrip(',')}, step {step}: the loss is not finite (nan)"
    hint = "lower the learning rate, and look for NaN or huge values in the data"
    assert err == f"{problem}\nhint: {hint}\nrun:   {out}, with a checkpoint of step 8"
    facts = run_folder.read(out)
    assert (facts["status"], facts["error"], facts["result"]) == ("failed", problem, None)
    kept = checkpoint.latest(out / "checkpoints", 1)
    assert kept is not None
    assert kept.step == 8
