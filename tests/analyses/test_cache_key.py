"""A stored result is reused only if a fresh run would give the same one."""

from __future__ import annotations

import importlib
import json
import random
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

from quorate.analyses import cache_key
from quorate.analyses.cache_key import compute_keys
from quorate.analyses.experiments.trials import run_trials
from quorate.core.errors import QuorateWarning, RunError
from quorate.core.user_modules import list_user_modules
from quorate.runs.recipe.given import build_recipe
from quorate.runs.run import load_recipe

pytestmark = pytest.mark.integration

FILES = {
    "r.toml": """
seed = @seed
workers = 2
task = { name = "own_task.py:task", weights = "start.safetensors" }
program = { name = "synchronous_sgd", steps = 3, batch = 4 }
optimizer = { name = "sgd", lr = 0.0@lr }
aggregator = { name = "own_rule.py:scaled" }
""",
    "own_task.py": """
import importlib, json, os, pathlib, torch, quorate
from safetensors.torch import load_file
from own_net import Net

def loss(output, y):
    import own_lazy
    factor = own_lazy.FACTOR + int(os.environ["OWN_FACTOR"]) + @loss
    if torch.is_grad_enabled():  # only while training
        factor += importlib.import_module("own_" + "dynamic").FACTOR
        factor += json.loads(pathlib.Path("factor").read_text())
    factor += load_file("native" + os.extsep + "safetensors")["factor"].item()
    return torch.nn.functional.cross_entropy(output, y) * factor / 20

def read(name):
    x = torch.tensor(json.loads(pathlib.Path(name).read_text())).float() / 9
    return x, torch.arange(len(x)) % 2

def task(scale: int = @default):
    x, y = read("train")
    return quorate.Task(Net, loss, (x * scale / 5, y), read("test"))
""",
    "own_net.py": """
import torch

class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(2, 2)
        self.register_buffer("shift", torch.tensor(0.@buffer), persistent=False)

    def forward(self, x):
        return super().forward(x + self.shift) * 0.@forward
""",
    "own_lazy.py": "FACTOR = @lazy",
    "own_dynamic.py": "FACTOR = @dynamic",
    "own_rule.py": "def scaled(updates, weights=None):\n    return updates.mean(0) * 0.@rule",
    "factor": "@file",
    "train": "[[1, 2], [3, 1], [2, 2], [0, 5], [4, 4], [1, 0], [2, 7], [3, @train]]",
    "test": "[[1, 2], [3, 1], [5, @test]]",
    "cluster.toml": 'latency = 0.@cluster\nseconds_per_sample = "1 ms"\nuplink = "1 Gbit/s"\ndownlink = "1 Gbit/s"',
}
KINDS = [*re.findall(r"@(\w+)", " ".join(FILES.values())), "weights", "native", "variable"]
SWEEP = """
import json, pathlib
from quorate.runs.run import load_recipe
from quorate.analyses.experiments.trials import run_trials
recipe = load_recipe(pathlib.Path("r.toml"), None, None, pathlib.Path("cluster.toml"))
outcomes = [run_trials([recipe], processes=1, fresh=fresh)[0] for fresh in (False, True)]
print(json.dumps([[each.reused, each.result["parameters_sha256"]] for each in outcomes]))
"""
NOTEBOOK = """
import torch, quorate
from torch import nn
SCALE = 1
x = torch.randn(8, 2, generator=torch.Generator().manual_seed(1))
class Samples(torch.utils.data.Dataset):
    def __len__(self): return 8
    def __getitem__(self, i): return x[i] + 1, i % 2
class Net(nn.Linear):
    gain = 1
    def forward(self, x): return super().forward(x) * self.gain * (1 if self.training else 1)
torch.manual_seed(1); start = Net(2, 2)
def make_loss(closed):
    def loss(output, y, default=1): return nn.functional.cross_entropy(output, y) * closed * default * SCALE
    return loss
def rule(updates, weights=None): return updates.mean(0) * 1
task = quorate.Task(lambda: __import__("copy").deepcopy(start), make_loss(1), Samples(), (x, torch.arange(8) % 2))
"""
CELLS = ["SCALE = 1", "seed(1))", "x[i] + 1", "gain = 1", "else 1", "seed(1);", "default=1", "mean(0) * 1", "loss(1)"]
SMALL = {"workers": 2, "program": {"name": "synchronous_sgd", "steps": 3, "batch": 4}, "optimizer": {"name": "sgd"}}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    with torch.random.fork_rng(devices=[]):
        yield
    for name, path in list_user_modules().items():
        if path.startswith(str(tmp_path)):
            del sys.modules[name]


def write_project(values, monkeypatch):
    """Write the files that differ; an edit keeps a file's size."""
    for name, text in FILES.items():
        for kind, value in values.items():
            text = text.replace(f"@{kind}", str(value))
        if not Path(name).exists() or Path(name).read_text() != text:
            Path(name).write_text(text)
    save_file({"weight": torch.eye(2) / values["weights"], "bias": torch.zeros(2)}, "start.safetensors")
    save_file({"factor": torch.tensor(values["native"])}, "native.safetensors")
    monkeypatch.setenv("OWN_FACTOR", str(values["variable"]))


def sweep(recipe=None, **options):
    """Return whether a result was reused, and the result."""
    recipe = recipe or load_recipe(Path("r.toml"), None, None, Path("cluster.toml"))
    (outcome,) = run_trials([recipe], processes=1, **options)
    assert not outcome.failed
    return outcome.reused, [outcome.result[name] for name in ("parameters_sha256", "loss", "clock_seconds")]


@pytest.mark.slow
@pytest.mark.processes
def test_after_each_change_of_one_input_the_result_is_that_of_a_fresh_run(monkeypatch):
    draws = random.Random(0)
    values = {kind: draws.randint(1, 9) for kind in KINDS}
    write_project(values, monkeypatch)
    _, before = sweep()
    for kind in draws.sample(KINDS, len(KINDS)):
        values[kind] = draws.choice([each for each in range(1, 10) if each != values[kind]])
        write_project(values, monkeypatch)
        reused, result = sweep()
        assert (kind, reused, result != before) == (kind, False, True)
        assert (kind, sweep(), sweep(fresh=True)) == (kind, (True, result), (False, result))
        before = result
    printed = subprocess.run([sys.executable, "-c", SWEEP], capture_output=True, text=True, check=True).stdout
    assert json.loads(printed) == [[True, before[0]], [False, before[0]]]


def run_cells(text):
    names = {"__name__": "__main__"}
    exec(text, names)
    return build_recipe(names["task"], {**SMALL, "aggregator": names["rule"]})


@pytest.mark.slow
def test_after_each_change_of_a_notebook_the_result_is_that_of_a_fresh_run():
    text, (_, before) = NOTEBOOK, sweep(run_cells(NOTEBOOK))
    for cell in random.Random(0).sample(CELLS, len(CELLS)):
        text = text.replace(cell, cell.replace("1", "2"))
        reused, result = sweep(run_cells(text))
        assert (cell, reused, result != before) == (cell, False, True)
        assert (cell, sweep(run_cells(f"\n# moved\nunrelated = 1\n{text}"))) == (cell, (True, result))
        assert sweep(run_cells(text), fresh=True) == (False, result)
        before = result


def test_other_versions_and_numerical_settings_have_other_keys(tmp_path, monkeypatch):
    recipe = build_recipe(SMALL, {})
    record = tmp_path / "library-1.0.dist-info" / "RECORD"
    record.parent.mkdir()
    changes = [
        lambda: None,
        lambda: monkeypatch.setattr(cache_key, "VERSION", "99.0"),
        lambda: monkeypatch.setattr(cache_key, "_digest_quorate", lambda: "edited"),
        lambda: monkeypatch.setattr(cache_key, "list_site_folders", lambda: [tmp_path]),
        lambda: record.write_text("installed again with other code"),
        lambda: monkeypatch.setattr(torch, "get_float32_matmul_precision", lambda: "medium"),
    ]
    keys = set()
    for change in changes:
        change()
        keys.add(compute_keys([recipe], None)[0].digest)
    assert len(keys) == len(changes)


@pytest.mark.parametrize(
    ("cell", "reason"),
    [
        ("it = (n for n in [1])\ndef rule(updates, weights=None): return it and updates.mean(0)", "`it`"),
        ("def rule(updates, weights=None): return updates.mean(0) * globals()['SCALE']", "`rule` calls `globals`"),
    ],
)
def test_unidentifiable_inputs_disable_caching_with_a_warning(cell, reason):
    recipe = run_cells(NOTEBOOK + cell)
    with pytest.warns(QuorateWarning, match=f"won't be cached: .*{reason}"):
        first, second = (run_trials([recipe])[0] for _ in range(2))
    assert first.folder != second.folder
    assert not second.reused
    assert reason in second.unidentified


def import_task():
    Path("own_module.py").write_text(
        "import dataclasses, torch\nfrom quorate.tasks.digits import digits\nWIDTH = 1\n"
        "def model(): return torch.nn.Sequential(torch.nn.Linear(64, WIDTH), torch.nn.Linear(WIDTH, 10))\n"
        "def task(): return dataclasses.replace(digits(), model=model)\n"
    )
    importlib.invalidate_caches()
    return importlib.import_module("own_module")


def test_an_edited_module_that_the_user_imported_is_not_cached_until_it_is_reloaded():
    module = import_task()
    _, before = sweep(build_recipe(module.task, SMALL))
    Path("own_module.py").write_text(Path("own_module.py").read_text().replace("WIDTH = 1", "WIDTH = 16"))
    with pytest.warns(QuorateWarning, match=r"own_module\.py` has changed since it was imported.*importlib\.reload"):
        assert sweep(build_recipe(module.task, SMALL)) == (False, before)
    reused, after = sweep(build_recipe(importlib.reload(module).task, SMALL))
    assert (reused, after != before) == (False, True)


@pytest.mark.processes
def test_a_variable_that_was_set_in_this_process_counts_although_other_processes_lack_it():
    module = import_task()
    module.WIDTH = 5
    recipes = [build_recipe(module.task, {**SMALL, "seed": seed}) for seed in (0, 1)]
    with pytest.warns(QuorateWarning, match="other processes load a different task"):
        together = [each.result["parameters_sha256"] for each in run_trials(recipes, processes=2)]
    assert together == [sweep(each, fresh=True)[1][0] for each in recipes]


READING = """
import glob, json, os, pathlib, polars, torch, quorate
from safetensors.torch import load_file

def get_variable(name):
    return float(os.environ.get(name, 1))

def read(stem="factor"):
    return {expression}

AT_IMPORT = {at_import}

def optimizer(parameters):
    with open("training.log", "a") as log:
        log.write("started")
    return torch.optim.SGD(parameters, lr=0.1 * (AT_IMPORT or read()))

def task():
    data = torch.eye(8), torch.arange(8) % 2
    return quorate.Task(lambda: torch.nn.Linear(8, 2), torch.nn.functional.cross_entropy, data, data)
"""
READERS = {
    "variable": 'get_variable("OWN_" + stem.upper())',
    "all variables": 'float(dict(os.environ)["OWN_" + stem.upper()][:1])',
    "listing": 'len(glob.glob("parts/*"))',
    "existence": '1 + pathlib.Path("parts", "2").exists()',
    "polars": 'polars.read_csv(stem + os.extsep + "csv").item()',
    "pattern": 'polars.scan_csv("parts" + os.sep + "*").collect().height',
    "safetensors": 'load_file(stem + os.extsep + "safetensors")["factor"].item()',
}


def write_factor(factor, monkeypatch):
    monkeypatch.setenv("OWN_FACTOR", f"{factor}.000123")
    Path("parts").mkdir(exist_ok=True)
    for name in ("factor.csv", f"parts/{factor}"):
        Path(name).write_text(f"factor\n{factor}\n")
    save_file({"factor": torch.tensor(factor)}, "factor.safetensors")


def write_reading_project(reader, at_import):
    Path("own_reading.py").write_text(READING.format(expression=READERS[reader], at_import=at_import))
    return lambda: build_recipe(
        {**SMALL, "task": {"name": "own_reading.py:task"}, "optimizer": {"name": "own_reading.py:optimizer"}}, {}
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reader", "at_import"),
    [*((each, "None") for each in READERS), ("variable", "read()"), ("polars", "read()"), ("listing", "read()")],
)
def test_inputs_that_are_read_only_in_training_or_only_on_import_count(reader, at_import, monkeypatch):
    write_factor(1, monkeypatch)
    load = write_reading_project(reader, at_import)
    sweep(load())  # a process's first run imports libraries that set environment variables
    _, before = sweep(load())
    assert sweep(load()) == (True, before)
    write_factor(2, monkeypatch)
    reused, after = sweep(load())
    assert not reused
    assert after != before
    assert not [path for path in Path("runs").rglob("*") if path.is_file() and b"2.000123" in path.read_bytes()]


def test_a_run_on_data_that_changed_during_the_sweep_is_not_reused_when_the_change_is_undone(monkeypatch):
    write_factor(1, monkeypatch)
    load = write_reading_project("polars", "1")
    script = Path("own_reading.py")
    script.write_text(script.read_text().replace("torch.eye(8)", "torch.eye(8) * read()"))
    with pytest.raises(RunError, match=r"factor\.csv` has changed while the runs were computed"):
        run_trials([replace(load(), seed=1), load()], processes=1, progress=lambda done: write_factor(2, monkeypatch))
    write_factor(1, monkeypatch)
    assert sweep(load()) == sweep(load(), fresh=True)


def test_a_sweep_goes_on_if_a_changed_file_leaves_the_task_as_it_was(monkeypatch):
    write_factor(1, monkeypatch)
    load = write_reading_project("polars", "1")
    script = Path("own_reading.py")
    script.write_text(script.read_text().replace("torch.eye(8)", "torch.eye(8) * (read() > 0)"))
    recipes = [replace(load(), seed=1), load()]
    assert len(run_trials(recipes, processes=1, progress=lambda done: write_factor(2, monkeypatch))) == 2
