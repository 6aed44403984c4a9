from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch.distributed import HashStore

from quorate.core import checkpoint
from quorate.core.errors import DataError, RecipeError, RunError
from quorate.engines import PeerError
from quorate.runs import process_worker, run_folder
from quorate.runs import run as runs
from quorate.runs.process_worker import _announce_load_failure, _peer_errors, work
from quorate.runs.recipe.recipe import load
from quorate.runs.resuming import folder_copies
from tests.commands import has_checkpoint, kill, metrics, output_of, result, started, stop_at, until, write_task
from tests.forked import as_torchrun

TORCHRUN = ("torch.distributed.run", "--standalone", "--nproc-per-node", "2")


def ranks_below(launcher: int) -> dict[int, int]:
    """Return the process ids of torchrun's workers, by rank."""
    found = {}
    for place in Path("/proc").glob("[0-9]*"):
        try:
            parent = int((place / "stat").read_text().rpartition(")")[2].split()[1])
            variables = dict(
                pair.split(b"=", 1) for pair in (place / "environ").read_bytes().split(b"\0") if b"=" in pair
            )
        except OSError:
            continue
        if parent == launcher and b"RANK" in variables:
            found[int(variables[b"RANK"])] = int(place.name)
    return found


@pytest.mark.promise
@pytest.mark.processes
def test_torchrun_gives_the_same_bits(tmp_path):
    recipe, run = write_task(tmp_path, 12), tmp_path / "run"
    words = ("-m", "quorate", "run", recipe, "--out", run, "--json")
    status, out, err = output_of(*words, module=TORCHRUN, OMP_NUM_THREADS=1)
    assert status == 0, err
    whole = runs.simulate(load(recipe), 2, tmp_path / "whole")
    assert result(out)["parameters_sha256"] == whole["parameters_sha256"]
    assert result(out)["bytes"] == whole["bytes"]
    assert run_folder.read(run)["status"] == "finished"
    assert [line["step"] for line in metrics(run)] == [line["step"] for line in metrics(tmp_path / "whole")]


@pytest.mark.slow
@pytest.mark.processes
def test_a_run_resumes_when_torchrun_restarts_a_killed_worker(tmp_path):
    recipe, run = write_task(tmp_path, 60), tmp_path / "run"
    words = ("--max-restarts", "1", "-m", "quorate", "run", recipe, "--out", run, "--json")
    variables = {"OMP_NUM_THREADS": 1, "SECONDS_PER_LOSS": 0.05}
    with started(*words, module=TORCHRUN, **variables) as process:
        until(has_checkpoint(run, rank=1))
        killed = ranks_below(process.pid)
        kill(killed[1])
        out, err = process.communicate(timeout=200)
    assert process.returncode == 0, err
    whole = runs.simulate(load(recipe), 2, tmp_path / "whole")
    assert result(out)["parameters_sha256"] == whole["parameters_sha256"]
    assert run_folder.read(run)["status"] == "finished"
    assert [line["step"] for line in metrics(run)] == [line["step"] for line in metrics(tmp_path / "whole")]


def test_a_rank_without_a_common_folder_records_how_its_run_has_ended(monkeypatch, tmp_path):
    def joined(name, ending):
        """Run torchrun's rank 1, whose program ends like this; return its run.json."""
        store = HashStore()
        folder_copies.publish(common, store)
        shown = json.loads(store.get("folder"))
        store.set("folder", json.dumps(shown | {"folder": str(tmp_path / name)}))
        store.set("has folder/0", "")
        monkeypatch.setattr(process_worker, "torchrun_store", lambda timeout: (store, store))
        monkeypatch.setattr(process_worker, "work", ending)
        try:
            assert process_worker.run_under_torchrun(lambda: tmp_path / name) == (1, {})
        except PeerError:
            assert ending is fail
        return run_folder.read(tmp_path / name)

    def fail(*given, **more):
        raise PeerError("rank 0 has left")

    for variable, value in {"RANK": "1", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1"}.items():
        monkeypatch.setenv(variable, value)
    common = run_folder.create(tmp_path / "common", load(write_task(tmp_path, 4)), "processes", 2, None, {})
    assert joined("own", lambda *given, **more: None)["status"] == "finished"
    with pytest.raises(RunError, match="is the folder of rank 1, which holds neither the result nor the model"):
        run_folder.recorded_result(tmp_path / "own")
    assert joined("failing", fail)["error"] == "rank 0 has left"
    assert joined("failing", lambda *given, **more: None)["error"] is None  # after a restart by torchrun
    assert joined("common", lambda *given, **more: None)["status"] == "running"  # until rank 0 has written the result


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers")
def test_a_run_without_a_common_file_system_continues_on_more_machines_and_on_each_alone(tmp_path):
    recipe, machines = write_task(tmp_path, 16), [tmp_path / name for name in "abc"]
    for machine in machines:
        machine.mkdir()

    def cluster(on, *words, **more):
        return as_torchrun("quorate", len(on), tmp_path, words=[words] * len(on), folders=on, **more)

    def stopped(size, step, where):
        with pytest.raises(KeyboardInterrupt):
            runs.begin(load(recipe), "simulator", size, where, progress=stop_at(step))
        return where

    cluster(machines[:2], "run", recipe, "--out", "run", status=1, FAILS_ON="1")  # in its sixth step
    shutil.copytree(machines[1] / "run", tmp_path / "alone")
    cluster(machines[:2], "resume", "run", status=1, FAILS_ON="0")
    steps = [sorted({step for step, _ in checkpoint.files(each / "run/checkpoints", 2)}) for each in machines[:2]]
    assert steps == [[4, 8], [4, 8]]
    cluster([machines[2], *machines[:2]], "resume", "run")  # the new machine is the first one
    more = runs.resume(stopped(2, 9, tmp_path / "more"), size=3)
    assert run_folder.read(machines[2] / "run")["result"]["parameters_sha256"] == more["parameters_sha256"]
    assert [line["step"] for line in metrics(machines[2] / "run")] == [5, 10, 15, 16]
    whole = runs.simulate(load(recipe), 2, tmp_path / "whole")
    alone = runs.resume(tmp_path / "alone")
    for name in ("parameters_sha256", "bytes"):
        assert alone[name] == whole[name]


def test_an_error_of_torch_becomes_a_peer_error():
    with (
        pytest.raises(
            PeerError,
            match=(
                r"rank 3 \(.*\): the ranks could not gather the traces \[connection"
                r" closed\]"
            ),
        ),
        _peer_errors(3, "gather the traces"),
    ):
        raise RuntimeError("connection closed\nby peer")


def test_a_rank_that_cannot_load_its_data_tells_the_others():
    store = HashStore()
    with pytest.raises(DataError), _announce_load_failure(store, 2):
        raise DataError("line 7 has `secret` as `age`")
    with (
        pytest.raises(PeerError, match=("rank 2 can't load the task or its data: its own message")) as error,
        _peer_errors(0, "agree on a checkpoint", store),
    ):
        raise RuntimeError("connection closed")
    assert "secret" not in str(error.value)


@pytest.mark.integration
def test_one_real_worker_gives_the_bits_of_one_simulated(monkeypatch, tmp_path):
    for name in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"):
        monkeypatch.setenv(name, "lo")
    recipe = load(write_task(tmp_path, 10))
    run = run_folder.create(tmp_path / "run", recipe, "processes", 1, None, {})
    work(run, 0, 1, HashStore(), "127.0.0.1")
    assert not dist.is_initialized()
    real = run_folder.read(run)["result"]
    whole = runs.simulate(recipe, 1, tmp_path / "whole")
    assert [real[name] for name in ("parameters_sha256", "accuracy", "loss", "bytes")] == [
        whole[name] for name in ("parameters_sha256", "accuracy", "loss", "bytes")
    ]
    assert [line["step"] for line in metrics(run)] == [5, 10]


@pytest.mark.parametrize(("workers", "message"), [(2, "under torchrun.* can't pass a model"), (3, "torchrun has set")])
def test_a_call_that_torchruns_processes_can_not_share_is_refused(monkeypatch, workers, message):
    for variable, value in {"RANK": "1", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1"}.items():
        monkeypatch.setenv(variable, value)
    with pytest.raises(RecipeError, match=message):
        runs.run(torch.nn.Linear(4, 2), (torch.randn(40, 4), torch.arange(40) % 2), workers=workers)


@pytest.mark.slow
@pytest.mark.processes
def test_each_run_of_a_script_under_torchrun_returns_its_result_on_all_ranks(tmp_path):
    as_torchrun("tests.runs.two_runs", 2, tmp_path, words=[[write_task(tmp_path, 4), tmp_path]] * 2)
