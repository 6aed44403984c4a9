"""Every task and kind of run predicts as before, in every way, after it was moved and its data and parent are gone.

The expected outputs are those of the module that the training itself held. A new task is tested with the settings of
`TASKS`, or with its defaults. ONNX takes seconds for each model, so most get it only with `QUORATE_ALL_CASES=1`.
"""

import json
import shutil
import urllib.request
import warnings
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import onnxruntime
import pytest
import torch

import quorate
from quorate.core import registry
from quorate.core.errors import DataError, QuorateWarning
from quorate.runs import run as runs
from quorate.runs import run_folder
from quorate.runs.federation.personal_models import load_personal_parameters
from quorate.runs.final_model import flat_parameters
from quorate.runs.open_run import Records
from quorate.serving.endpoint import roles
from quorate.serving.endpoint.http_endpoint import Endpoint, listening
from quorate.serving.tiers.batching import BatchSettings
from quorate.training.embedding_training import SparseTraining, look_up_rows
from tests.commands import call
from tests.runs.device_runs import ALL_CASES, FEDERATED, QUICK, SYNCHRONOUS, resolve
from tests.runs.model.samples import write_bert, write_resnet
from tests.runs.small_tasks import OWN_PROGRAMS, SCRIPT, TASKS
from tests.tasks.data_gate.task_files import write_task_files
from tests.tasks.language.models import tiny
from tests.tasks.vertical.parties import PARTIES, write_tables

pytestmark = pytest.mark.integration


def make_task(name, **more):
    return {"name": name, **TASKS.get(name, {}), **more}


TABLE = {"name": "table", "file": "bank.csv", "target": "good", "predictors": ["age"], "l2": 0.0}
LORA = {"name": "language_model", "file": "play.txt", "length": 8, "model": "llama", "lora": {"r": 2}}
CASES = {
    name: {"task": make_task(name), "program": SYNCHRONOUS | OWN_PROGRAMS.get(name, {})}
    for name in registry.names("task")
}
CASES |= {
    "divided": {"task": TABLE, "program": SYNCHRONOUS | {"name": "sharded_sgd", "shards": "parameters"}},
    "federated": {"task": TABLE, **FEDERATED},
    "personalised": {"task": TABLE, **FEDERATED, "algorithm": {"name": "fed_per"}},
    "regression": {"task": {key: TABLE[key] for key in list(TABLE)[:-1]}, "program": {"name": "regression"}},
    "vertical": {"task": PARTIES["task"], "program": PARTIES["program"] | {"steps": 2}},
    "continued": {"task": TABLE | {"weights": "parent"}},
    "lora": {"task": LORA | {"weights": "parent"}},
    "nf4": {"task": LORA | {"quantize": "nf4"}},
    "bert": {"task": make_task("text", model="data/bert")},
    "resnet": {"task": make_task("images", model="data/resnet", size=16)},
}
PARENTS = {"continued": {"task": TABLE}, "lora": {"task": LORA, "unfreeze": {"*.lm_head.weight": 1}}}
BASES = {"llama": lambda folder: tiny(folder, "llama"), "data/bert": write_bert, "data/resnet": write_resnet}
RAW_INPUTS = {"text": "txt", "images": "png", "vertical_table": "joined.csv"}
"""Files that the model takes, where they are not the task's `file`."""
WITH_ONNX = ("regression", "text", "script")
PRIVATE = {"adult", "breast_cancer", "digits", "logistic_regression", "svm", "script", "table", "mnist", "digits_cnn"}
"""The tasks that must predict privately; the others may name a layer or an output that the protocols lack."""
PRIVATE_REFUSALS = ("is for classifiers", "private prediction can't", "private prediction takes", "only plain")


@dataclass
class Moved:
    name: str
    run: Path
    inputs: Path
    x: torch.Tensor
    expected: torch.Tensor
    module: object
    client: int | None

    @property
    def options(self):
        return () if self.client is None else ("--client", self.client)

    @property
    def task(self):
        return CASES[self.name]["task"]["name"]

    def check(self, found, expected=None):
        expected = self.expected if expected is None else expected
        torch.testing.assert_close(torch.as_tensor(found), expected, rtol=0, atol=1e-4, check_dtype=False)


def train(folder, out, tables):
    """Return the records of a simulation, which still hold its task and parameters."""
    ended = []
    end = Records.end
    is_regression = tables.get("program", {}).get("name") == "regression"
    defaults = {"workers": 1} if is_regression else QUICK | {"program": SYNCHRONOUS}
    recipe = resolve(defaults | tables, "moved", folder)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Records, "end", lambda self, returned: (end(self, returned), ended.append(self)))
        runs.simulate(recipe, recipe.workers, folder / out, folder / "data")
    return next(each for each in ended if each.run.where == folder / out)


def find_trained_module(records, client):
    run, training, parameters = records.run, records.run.training, records.parameters
    if isinstance(training, SparseTraining):
        rows = look_up_rows(parameters, torch.arange(training.task.rows), training.initial)
        return lambda x: training.task.model(rows, x)
    if run.recipe.plan(run.size).divided:
        training = run.recipe.training(run.size, run.where.parent / "data")
        parameters = flat_parameters(run.where / "parameters.safetensors", training)
    if client is not None:
        parameters = load_personal_parameters(run.where, run.recipe, training, parameters, client)
    training.gradient.adopt(parameters)
    return training.gradient.objective.model.eval()


def write_data(folder):
    data = folder / "data"
    data.mkdir()
    write_tables(write_task_files(data))
    (folder / "gpu_script.py").write_text(SCRIPT.replace("train_data():", "train_data(data):"))
    (data / "clicks.csv").write_text("label,site\n" + "".join(f"{n % 2},s{n % 3}\n" for n in range(60)))
    (data / "joined.csv").write_text("age,orders,city\n30,40,Ulm\n80,7,Kiel\n55,90,Bonn\n")
    shutil.copytree(data, folder / "new")
    (data / "site.toml").write_text("[columns.age]\nfactor = 12\n")
    return data


def move_run(name, folder):
    data = write_data(folder)
    settings = CASES[name]["task"]
    if settings.get("model") in BASES:
        BASES[settings["model"]](folder / settings["model"])
    if name in PARENTS:
        train(folder, "parent", PARENTS[name])
    records = train(folder, "run", CASES[name])
    client = 1 if name == "personalised" else None
    module = find_trained_module(records, client)
    task = records.run.training.task
    read = getattr(task, "read_rows", None) or getattr(task, "_read_rows", None)
    if read is None:
        inputs = folder / "x.npy"
        x = next(task.test.batches(3))[0]
        np.save(inputs, x.numpy())
    else:
        inputs = folder / "new" / (RAW_INPUTS.get(settings["name"]) or settings["file"])
        x = read(data / inputs.name).x
    with torch.no_grad():
        expected = module(x)
    shutil.rmtree(data)
    shutil.rmtree(folder / "parent", ignore_errors=True)
    (folder / "elsewhere").mkdir()
    (folder / "elsewhere" / "site.toml").write_text("[columns.age]\nfactor = 0.001\n")
    return Moved(name, (folder / "run").rename(folder / "elsewhere" / "moved"), inputs, x, expected, module, client)


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_a_moved_run_predicts_as_before(name, tmp_path, monkeypatch, capsys):
    moved = move_run(name, tmp_path)
    monkeypatch.setenv("QUORATE_DATA", str(moved.run.parent))

    def command(*words):
        capsys.readouterr()
        return call(monkeypatch, *words, *moved.options), *capsys.readouterr()

    for check in (check_python, check_predict, check_private, check_serve, check_exports):
        check(moved, command)


def check_python(moved, _):
    run = quorate.load(moved.run)
    if moved.client is None:
        with torch.no_grad():
            moved.check(run.model(moved.x))
    else:
        with pytest.raises(DataError, match="personal layers are untrained\nhint: give --client"):
            _ = run.model
    with warnings.catch_warnings(action="ignore", category=QuorateWarning):
        table = run.predict(moved.inputs, client=moved.client)
    assert {len(each) for each in table.values()} == {len(moved.x)}
    if "probability" in table:
        is_click = moved.expected.dim() == 1
        moved.check(table["probability"], moved.expected.sigmoid() if is_click else moved.expected.softmax(1).amax(1))


def check_predict(moved, command):
    is_streamed = run_folder.read_run_recipe(moved.run).task_properties.streams_clicks
    out = moved.run / ("out.csv" if is_streamed else "out.npz")
    status, _, err = command("predict", moved.run, moved.inputs, "--out", out)
    assert status == 0, err
    if is_streamed:
        moved.check(np.loadtxt(out, skiprows=1), moved.expected.sigmoid())
    else:
        with np.load(out) as arrays:
            moved.check(arrays["output"])


def check_private(moved, command):
    status, out, err = command("predict", moved.run, moved.inputs, "--private", "--protocol", "three-party", "--json")
    if status:
        assert moved.task not in PRIVATE, err
        assert any(each in err for each in PRIVATE_REFUSALS), err
        return
    scores = moved.expected if moved.expected.dim() == 2 else torch.stack([-moved.expected, moved.expected], 1)
    chosen = scores.gather(1, torch.tensor(json.loads(out)["prediction"])[:, None])[:, 0]
    moved.check(chosen, scores.amax(1))


def check_serve(moved, command):
    if hasattr(moved.module, "tokens"):
        status, _, err = command("generate", moved.run, "to", "--max-tokens", 2)
        assert status == 0, err
    body = json.dumps({"x": moved.x.tolist()}).encode()
    if moved.inputs.suffix == ".csv":
        header, *rows = (line.split(",") for line in moved.inputs.read_text().splitlines())
        body = json.dumps({"rows": [dict(zip(header, each, strict=True)) for each in rows]}).encode()
    elif moved.inputs.is_dir():
        first = min(moved.inputs.rglob("*.*"))
        body = first.read_bytes() if first.suffix == ".png" else json.dumps({"rows": [first.read_text()]}).encode()
    with (
        roles.serve_whole_model(moved.run, moved.run.parent, moved.client, BatchSettings()) as running,
        listening("127.0.0.1:0", Endpoint(running.service, running.health, running.metrics)) as url,
        urllib.request.urlopen(f"{url}/predict", body) as reply,
    ):
        moved.check(json.load(reply)["output"], moved.expected[:1] if moved.inputs.is_dir() else None)


def check_exports(moved, command):
    assert command("export", moved.run)[0] == 0
    for form in ("torch-export", "onnx")[: 1 + (ALL_CASES or moved.name in WITH_ONNX)]:
        path = moved.run / ("out.onnx" if form == "onnx" else "out.pt2")
        status, _, err = command("export", moved.run, "--format", form, "--standalone", "--out", path)
        if moved.task in OWN_PROGRAMS:
            assert "its table is hashed" in err
            continue
        assert status == 0, err
        found = run_export(path, moved)
        if "logits" in found:
            tokens = torch.arange(2, 2 + moved.x.shape[1])[None]
            losses = torch.nn.functional.cross_entropy(found["logits"][0], tokens[0, 1:], reduction="none")
            moved.check(losses, moved.module(tokens)[0].detach())
        elif "probabilities" in found:
            moved.check(found["probabilities"], moved.expected.softmax(1))
        elif "probability" in found:
            moved.check(found["probability"], moved.expected.sigmoid())
        else:
            moved.check(found.get("output", found["prediction"]))


def run_export(path, moved):
    if path.suffix == ".onnx":
        session = onnxruntime.InferenceSession(path)
        inputs = {each.name: np.asarray(make_input(each.name, moved, None)) for each in session.get_inputs()}
        found = zip(session.get_outputs(), session.run(None, inputs), strict=True)
        return {each.name: torch.tensor(value) for each, value in found if value.dtype != object}
    metadata = {"inputs": "", "categories": "{}"}
    program = torch.export.load(path, extra_files=metadata)
    categories = json.loads(metadata["categories"])
    with torch.no_grad():
        return program.module()({name: make_input(name, moved, categories) for name in json.loads(metadata["inputs"])})


def make_input(name, moved, categories):
    if hasattr(moved.module, "tokens"):
        return torch.arange(2, 1 + moved.x.shape[1])[None]
    if moved.task != "table":
        return torch.ones_like(moved.x) if name == "attention_mask" else moved.x
    header, *rows = (line.split(",") for line in moved.inputs.read_text().splitlines())
    cells = [row[header.index(name)] for row in rows]
    if cells[0][0].isdigit():
        return torch.tensor(list(map(float, cells)), dtype=torch.float64)
    if categories is None:
        return cells
    return torch.tensor([[*categories[name], each].index(each) for each in cells])
