from __future__ import annotations

import hashlib
import json
import struct
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from safetensors.torch import load_file

import quorate
from quorate.core.errors import QuorateError, RunError
from quorate.core.layout import Layout
from quorate.engines.trace import Trace
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import load
from tests.commands import write_recipe


@pytest.fixture
def recipe(tmp_path):
    return load(write_recipe(tmp_path))


def make(where, recipe):
    return run_folder.create(where, recipe, "simulator", 2, None, {"parameters": 9})


def test_run_json_records_versions_seed_and_status(recipe, tmp_path):
    where = make(tmp_path / "a" / "b", recipe)
    facts = run_folder.read(where)
    assert (facts["quorate"], facts["torch"], facts["seed"]) == (quorate.__version__, torch.__version__, 7)
    assert (facts["status"], facts["result"], facts["parameters"], facts["workers"]) == ("running", None, 9, 2)
    assert run_folder.read_run_recipe(where) == recipe
    run_folder.update(where, {"status": "failed"})
    assert run_folder.read(where) == facts | {"status": "failed"}


def test_default_run_folders_are_unique(recipe, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    made = {make(None, recipe) for _ in range(3)}
    assert len(made) == 3
    assert all(str(where).startswith("runs/first_run-2") for where in made)


def test_an_empty_folder_may_be_given(recipe, tmp_path):
    (tmp_path / "run").mkdir()
    make(tmp_path / "run", recipe)
    with pytest.raises(RunError) as error:
        make(tmp_path / "run", recipe)
    assert error.value.problem == f"`{tmp_path / 'run'}` already holds a run"


def test_a_federation_s_keys_may_be_there_before_the_run_but_nothing_else(recipe, tmp_path):
    (tmp_path / "run" / run_folder.IDENTITY).mkdir(parents=True)
    make(tmp_path / "run", recipe)
    (tmp_path / "other" / "photos").mkdir(parents=True)
    with pytest.raises(RunError, match="is not empty"):
        make(tmp_path / "other", recipe)


@pytest.mark.parametrize("text", ["", "{", "[]", "5", "{}", '{"status": "finished"}'])
def test_invalid_run_json_is_refused(text, tmp_path):
    (tmp_path / "run.json").write_text(text)
    with pytest.raises(RunError) as error:
        run_folder.read(tmp_path)
    assert error.value.problem.startswith(f"`{tmp_path / 'run.json'}` ")


def test_corrupt_stored_recipe_is_refused(recipe, tmp_path):
    where = make(tmp_path / "run", recipe)
    (where / "recipe.toml").write_text("steps = ")
    with pytest.raises(QuorateError, match="recipe `first_run` is not valid TOML"):
        run_folder.read_run_recipe(where)
    (where / "recipe.toml").write_bytes(b"\xff")
    with pytest.raises(RunError, match=r"recipe\.toml` can't be read"):
        run_folder.read_run_recipe(where)


LOCKS = """
import sys, time
from pathlib import Path
from quorate.runs.run_folder import lock_folder

with lock_folder(Path(sys.argv[1])):
    print("held", flush=True)
    time.sleep(60)
"""


@pytest.mark.slow
@pytest.mark.processes
def test_a_lock_ends_with_the_process_that_holds_it(tmp_path):
    with subprocess.Popen([sys.executable, "-c", LOCKS, str(tmp_path)], stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"held\n"
        with pytest.raises(RunError) as error, run_folder.lock_folder(tmp_path):
            pass
        assert str(error.value) == f"`{tmp_path}` is in use by a running process"
        holder.kill()
        holder.wait()
    with run_folder.lock_folder(tmp_path):
        pass


def test_a_folder_that_cannot_be_locked_is_not_taken_for_one_in_use(monkeypatch, tmp_path):
    def fail(file, how):
        raise OSError(5, "Input/output error")

    monkeypatch.setattr("fcntl.flock", fail)
    with pytest.raises(RunError, match="can't be locked: Input/output error"), run_folder.lock_folder(tmp_path):
        pass


def test_runs_that_start_in_the_same_second_have_folders_of_their_own(monkeypatch, recipe, tmp_path):
    monkeypatch.chdir(tmp_path)
    with ThreadPoolExecutor(8) as pool:
        folders = list(pool.map(lambda _: run_folder.create(None, recipe, "simulator", 2, None, {}), range(16)))
    assert len(set(folders)) == 16


def test_the_digest_is_of_the_little_endian_bytes_in_order():
    x = torch.tensor([1.5, -2.0, 3.25])
    expected = hashlib.sha256(struct.pack("<3f", *x.tolist())).hexdigest()
    assert run_folder.sha256(x) == expected
    assert run_folder.sha256(torch.stack([x, x], dim=1)[:, 0]) == expected
    assert run_folder.sha256(x.double()) != expected


@pytest.mark.integration
@pytest.mark.usefixtures("reports")
def test_a_finished_run_holds_its_result(recipe, tmp_path):
    where = make(tmp_path / "run", recipe)
    module = torch.nn.Module()
    module.model = torch.nn.Linear(2, 3)
    layout = Layout.from_module(module)
    flat = layout.flatten(module)
    trace = Trace(2)
    trace.sent_bytes, trace.seconds = [5, 5], 2.0
    result = run_folder.finish(where, flat, layout, {"test_loss": 0.25}, 20, trace.summary(), 3.0)
    assert result == {
        "accuracy": None,
        "loss": 0.25,
        "steps": 20,
        "clock_seconds": 2.0,
        "wall_seconds": 3.0,
        "bytes": 10,
        "parameters_sha256": run_folder.sha256(flat),
        "run": str(where),
        "metrics": {},
    }
    assert run_folder.read(where)["result"] == json.loads(json.dumps(result))
    again = torch.nn.Linear(2, 3)
    again.load_state_dict(load_file(where / "parameters.safetensors"), strict=True)
    assert torch.equal(again.weight, module.model.weight)
    assert (where / "report.html").is_file()


@pytest.mark.parametrize("loss", [float("nan"), float("inf")])
def test_a_run_whose_last_loss_is_not_finite_fails(loss, recipe, tmp_path):
    where = make(tmp_path / "run", recipe)
    with pytest.raises(RunError) as error, run_folder.hold_while_running(where):
        run_folder.write_result(where, "0", {"test_loss": loss}, 5, {"seconds": 1.0, "workers": []}, 1.0)
    assert str(error.value).startswith(f"the trained model's loss on the test data is not finite ({loss})\nhint: lower")
    assert run_folder.read(where)["status"] == "failed"


@pytest.mark.parametrize(
    ("error", "says"),
    [
        (RunError("rank 1, step 3: a bad sample", "look"), "rank 1, step 3: a bad sample"),
        (KeyError("x"), "KeyError: 'x'"),
    ],
)
def test_a_failed_run_says_why(error, says, recipe, tmp_path):
    where = make(tmp_path / "run", recipe)
    run_folder.record_failed(where, error)
    assert (run_folder.read(where)["status"], run_folder.read(where)["error"]) == ("failed", says)


@pytest.mark.parametrize("is_named", [True, False])
def test_only_the_owner_can_read_a_run(monkeypatch, tmp_path, recipe, is_named):
    monkeypatch.chdir(tmp_path)
    where = make(tmp_path / "run" if is_named else None, recipe)
    assert where.stat().st_mode & 0o777 == 0o700
    with run_folder.hold_while_running(where):
        (where / "checkpoints").mkdir()
        (where / "checkpoints" / "model").touch()
    run_folder.update(where, {"status": "finished"})
    assert not [path for path in where.rglob("*") if path.stat().st_mode & 0o077]


def test_a_run_that_its_owner_has_shared_stays_shared(tmp_path, recipe):
    where = make(tmp_path / "run", recipe)
    where.chmod(0o750)
    (where / "recipe.toml").chmod(0o640)
    with run_folder.hold_while_running(where):
        pass
    assert (where / "recipe.toml").stat().st_mode & 0o777 == 0o640
