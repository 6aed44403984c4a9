"""Whole runs on streamed click logs: a plain loop's result, both engines, resumption, `check` and `predict`."""

from __future__ import annotations

import csv
import gzip
import json
import tracemalloc

import pytest
import tomli_w
import torch
from safetensors.torch import load_file
from torch.nn import functional

from quorate.core.errors import QuorateError, RecipeError
from quorate.runs import engines
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import load
from quorate.tasks import streamed_clicks
from quorate.tasks.streaming import blocks
from tests.commands import call, metrics, refusal, stop_at
from tests.tasks.streaming.logs import HEADER, SETTINGS, hash_rows, join, make_rows

pytestmark = [pytest.mark.usefixtures("without_reports"), pytest.mark.integration]
ROWS = make_rows()
ADAGRAD = {"lr": 0.1, "initial_accumulator_value": 0.01}


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(blocks, "BLOCK_BYTES", 1000)


def write(folder, rows=ROWS, task=None, program=None, **tables):
    (folder / "day_1.gz").write_bytes(gzip.compress(join([HEADER, *rows[:80]]).encode()))
    (folder / "day_2").write_text(join([HEADER, *rows[80:]]))
    whole = {
        "workers": 2,
        "task": {"name": "streamed_clicks", "file": "day_*", **SETTINGS, **(task or {})},
        "program": {"name": "sparse_server", "epochs": 2, "batch": 7, "servers": 2, "storage": "dense"},
        "optimizer": {"name": "adagrad", **ADAGRAD},
        "record": {"metrics": 1, "evaluate": 10, "checkpoint": 6},
    }
    whole["program"] |= program or {}
    (folder / "recipe.toml").write_text(tomli_w.dumps(whole | tables))
    return folder / "recipe.toml"


@pytest.mark.slow
@pytest.mark.parametrize("storage", ["dense", "sparse"])
def test_a_run_and_its_predictions_are_those_of_a_plain_loop(storage, tmp_path, monkeypatch, capsys):
    from sklearn.metrics import log_loss, roc_auc_score

    result = runs.simulate(load(write(tmp_path, program={"storage": storage})), 2, tmp_path / "run", tmp_path)
    x, y = torch.tensor(hash_rows(ROWS)), torch.tensor([float(row[1]) for row in ROWS])
    weights, losses = torch.zeros(2**12 + 1), []
    weights[-1] = torch.logit((y[:120].sum() + 0.5) / 121)
    optimizer = torch.optim.Adagrad([weights.requires_grad_()], **ADAGRAD)
    for step in range(18):
        batch = [60 * rank + (7 * step + row) % 60 for rank in range(2) for row in range(7)]
        loss = functional.binary_cross_entropy_with_logits(weights[x[batch]].sum(1), y[batch])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    stored, expected = load_file(tmp_path / "run" / "parameters.safetensors"), weights[x].sum(1).sigmoid().tolist()
    assert torch.equal(stored["ids"], x[:120].unique())
    assert torch.allclose(stored["rows"][:, 0], weights.detach()[stored["ids"]], atol=1e-5)
    assert [line["train_loss"] for line in metrics(tmp_path / "run")] == pytest.approx(losses, rel=1e-5)
    assert result["loss"] == pytest.approx(log_loss(y[120:], expected[120:]), rel=1e-5)

    assert call(monkeypatch, "predict", tmp_path / "run", "--json", "--data", tmp_path) == 0
    assert json.loads(capsys.readouterr().out)["measures"]["log_loss"] == pytest.approx(result["loss"], rel=1e-5)
    (tmp_path / "day_2").unlink()
    (new := tmp_path / "new.tsv").write_text(join([HEADER, *ROWS], "\t"))
    assert call(monkeypatch, "predict", tmp_path / "run", new, "--json", "--out", tmp_path / "out.csv") == 0
    measures = {"log_loss": log_loss(y, expected), "auc": roc_auc_score(y, expected)}
    assert json.loads(capsys.readouterr().out) == {"measures": pytest.approx(measures, rel=1e-3), "samples": 140}
    _, *written = csv.reader((tmp_path / "out.csv").read_text().splitlines())
    assert [float(value) for _, value in written] == pytest.approx(expected, rel=1e-5)
    new.write_text(join([["user", "site", "price", "ID"], [*ROWS[0][:1:-1], "=1+1"]]))
    assert call(monkeypatch, "predict", tmp_path / "run", new, "--device", "auto") == 0
    assert capsys.readouterr().out == f"id,probability\n'=1+1,{written[0][1]}\n"
    new.write_text(join([["user", "site"], ["1", "a"]]))
    assert "has no column `price`" in refusal(monkeypatch, capsys, "predict", tmp_path / "run", new)


@pytest.mark.slow
@pytest.mark.parametrize(("staleness", "optimizer"), [(0, {"name": "adam"}), (2, {"name": "sgd", "lr": 0.1})])
def test_a_run_is_resumed_in_the_middle_of_its_files(staleness, optimizer, tmp_path):
    task, program = {"model": "factorisation_machine"}, {"staleness": staleness, "barrier": 3}
    recipe = load(write(tmp_path, task=task, program=program, optimizer=optimizer))
    whole = runs.simulate(recipe, 3, tmp_path / "whole", tmp_path)
    with pytest.raises(KeyboardInterrupt):
        runs.simulate(recipe, 3, tmp_path / "stopped", tmp_path, progress=stop_at(8))
    assert runs.resume(tmp_path / "stopped")["parameters_sha256"] == whole["parameters_sha256"]


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers")
def test_real_workers_end_with_the_bits_of_simulated_ones(tmp_path):
    recipe = load(write(tmp_path))
    simulated, real = (run(recipe, 2, tmp_path / run.__name__, tmp_path) for run in (runs.simulate, runs.processes))
    assert real["parameters_sha256"] == simulated["parameters_sha256"]


def test_real_workers_take_auto_for_the_cpu(tmp_path):
    recipe, engine, lines = load(write(tmp_path)), engines.create_engine("processes"), []
    assert engine.configure(recipe, "auto", None, lines.append)[1]["device"] == "cpu"
    assert lines == ["real workers of `sparse_server` train on the CPU only"]
    with pytest.raises(RecipeError, match="CPU only, but `--device cuda` is given"):
        engine.configure(recipe, "cuda", None, lines.append)
    with pytest.raises(RecipeError, match="of elastic runs train on the CPU only"):
        engines.create_engine("elastic").configure(recipe, "cuda", None, lines.append)


def test_check_finds_the_bad_row_at_which_a_run_stops(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(streamed_clicks, "_FIRST_ROWS", 5)
    rows, program = make_rows(400), {"batch": 10, "epochs": 1}
    whole = runs.simulate(load(write(tmp_path, rows, program=program)), 2, tmp_path / "whole", tmp_path)
    path = write(tmp_path, [*rows[:335], rows[335][:3], *rows[336:]], program=program)
    assert "day_2`: line 257 has 3 columns" in refusal(monkeypatch, capsys, "check", path, "--data", tmp_path)
    with pytest.raises(QuorateError, match="line 257 has 3 columns"):
        runs.simulate(load(path), 2, tmp_path / "run", tmp_path)
    write(tmp_path, rows, program=program)
    assert runs.resume(tmp_path / "run")["parameters_sha256"] == whole["parameters_sha256"]


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"program": {"batch": "full"}}, "number of streamed rows"),
        ({"partition": {"name": "shards"}}, "streams consecutive rows"),
        ({"task": {"bits": 50}}, "dense table would take at least"),
    ],
)
def test_settings_incompatible_with_streams_or_dense_tables_are_refused(changes, problem, tmp_path):
    with pytest.raises(RecipeError, match=problem):
        runs.simulate(load(write(tmp_path, **changes)), 2, tmp_path / "run", tmp_path)


def test_a_pass_over_the_rows_holds_only_some_of_them(tmp_path, monkeypatch):
    monkeypatch.setattr(blocks, "BLOCK_BYTES", 1 << 15)
    training = load(write(tmp_path, ROWS * 600)).training(2, tmp_path)
    tracemalloc.start()
    try:
        assert sum(training.batch(1, step, 1000, 2).size for step in range(41)) == 41_000
        assert tracemalloc.get_traced_memory()[1] < 41_000 * 4 * 8 / 2
    finally:
        tracemalloc.stop()
