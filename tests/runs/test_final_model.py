from __future__ import annotations

import csv
import json
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

from quorate.core.doubts import accepting
from quorate.core.errors import DataError, QuorateError, RunError
from quorate.runs import final_model, run_folder
from quorate.runs import run as runs
from quorate.runs.model import exports
from quorate.runs.recipe.recipe import load, resolve
from quorate.tasks import Task, own_loss
from quorate.tasks.digits import digits
from tests.commands import call, refusal, write_recipe
from tests.federated_runs import write_federated
from tests.tasks.vertical.parties import PARTIES, write_tables


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """A federation of digits whose clients have models of their own."""
    where = tmp_path_factory.mktemp("ditto")
    changes = {"algorithm": {"name": "ditto", "pull": 0.1}, "comparison": {"local_only": False, "pooled": False}}
    runs.simulate(load(write_federated(where, changes)), 12, where / "run")
    return where / "run"


def lines(capsys):
    return capsys.readouterr().out.splitlines()


@pytest.mark.slow
def test_the_model_is_the_one_that_was_measured(run, monkeypatch, capsys):
    assert call(monkeypatch, "predict", run) == 0
    told = capsys.readouterr()
    predicted = torch.tensor([int(line) for line in told.out.splitlines()])
    measured = run_folder.read(run)["result"]
    assert float((predicted == digits().test.y).double().mean()) == pytest.approx(measured["accuracy"])
    assert f"accuracy {measured['accuracy']:.4f}, on 359 samples" in told.err


@pytest.mark.integration
@pytest.mark.usefixtures("without_reports")
def test_rows_of_a_table_keep_their_keys(tmp_path, monkeypatch, capsys):
    write_tables(tmp_path)
    runs.simulate(resolve(PARTIES, "parties", tmp_path), 2, tmp_path / "run", tmp_path)
    bank, shop = (
        {row["id"]: row for row in csv.DictReader((tmp_path / f"{name}.csv").read_text().splitlines())}
        for name in ("bank", "shop")
    )
    common = sorted(bank.keys() & shop.keys())
    with (tmp_path / "new.csv").open("w", newline="") as file:
        table = csv.DictWriter(file, ["id", "city", "orders", "age"], extrasaction="ignore")
        table.writeheader()
        table.writerows(bank[key] | shop[key] for key in reversed(common))
    assert call(monkeypatch, "predict", tmp_path / "run", tmp_path / "new.csv", "--data", tmp_path) == 0
    final = final_model.load(tmp_path / "run")
    inputs, _ = final.task.train.tables.joined  # in the order of the keys
    probabilities, classes = final_model.outputs(final, inputs).softmax(1).flip(0).max(1)
    printed = list(csv.DictReader(lines(capsys)))
    assert [row["id"] for row in printed] == common[::-1]
    assert [row["prediction"] for row in printed] == [("no", "yes")[each] for each in classes]
    assert [float(row["probability"]) for row in printed] == pytest.approx(probabilities.tolist(), abs=1e-3)


@pytest.mark.integration
def test_a_model_of_several_parties_needs_the_files_of_all(tmp_path):
    write_tables(tmp_path)
    recipe, run = resolve(PARTIES, "parties", tmp_path), tmp_path / "run"
    runs.simulate(recipe, 2, run, tmp_path)
    whole = load_file(run / "parameters.safetensors")
    for rank in (0, 1):  # as on two machines
        known = {name: held if name.startswith("shop.") == rank else held * torch.nan for name, held in whole.items()}
        save_file(known, tmp_path / run_folder.parameters_name(rank))
    (tmp_path / "parameters.safetensors").replace(run / "parameters.safetensors")
    with pytest.raises(RunError, match="lacks the layers of `shop`") as refused:
        final_model.load(run)
    assert "copy `parameters-00001.safetensors`" in refused.value.hint
    (tmp_path / "parameters-00001.safetensors").replace(run / "parameters-00001.safetensors")
    state = final_model.load(run).module.state_dict()
    assert all(torch.equal(state[name], held) for name, held in whole.items())


@pytest.mark.slow
def test_clients_use_models_of_their_own(run, monkeypatch, capsys):
    found = []
    for whose in ([], ["--client", 0], ["--client", 1]):
        assert call(monkeypatch, "predict", run, *whose) == 0
        found.append(lines(capsys))
    assert len({tuple(each) for each in found}) == 3


def test_personal_models_serve_their_clients_as_it_was_measured(run):
    known = json.loads((run / "clients.json").read_text())
    final = final_model.load(run, client=3)
    training = load_training(run)
    from quorate.federated.evaluation import ClientEvaluator

    if known["federated"][3] is not None:
        own = ClientEvaluator(training).find_test_data(3, training.shards[3])
        flat = torch.cat([each.detach().reshape(-1) for each in final.module.parameters()])
        assert ClientEvaluator(training).values(flat, [own]) == [pytest.approx(known["federated"][3])]


def load_training(run):
    return run_folder.read_run_recipe(run).training(12, None)


@pytest.mark.integration
@pytest.mark.parametrize("suffix", ["npy", "npz", "safetensors"])
def test_inputs_come_from_files(run, tmp_path, suffix, monkeypatch, capsys):
    test, path = digits().test, tmp_path / f"inputs.{suffix}"
    if suffix == "npy":
        np.save(path, test.x[:7].numpy())
    elif suffix == "npz":
        np.savez(path, x=test.x[:7].numpy(), y=test.y[:7].numpy())
    else:
        save_file({"x": test.x[:7].contiguous(), "y": test.y[:7].contiguous()}, path)
    assert call(monkeypatch, "predict", run, path, "--json", "--out", tmp_path / "told.npz") == 0
    told = json.loads(capsys.readouterr().out)
    whole = final_model.outputs(final_model.load(run), test.x)[:7]
    assert told["prediction"] == whole.argmax(1).tolist()
    assert (set(told["measures"]) == {"loss", "accuracy"}) == (suffix != "npy")
    with np.load(tmp_path / "told.npz", allow_pickle=False) as held:
        assert np.allclose(held["output"], whole.numpy(), atol=1e-6)


@pytest.mark.integration
@pytest.mark.parametrize("whose", [[], ["--client", "2"]])
def test_an_exported_program_predicts_the_same(run, tmp_path, whose, monkeypatch, capsys):
    out = tmp_path / "model.pt2"
    assert call(monkeypatch, "export", run, "--format", "torch-export", "--out", out, *whose) == 0
    program = torch.export.load(out).module()
    final = final_model.load(run, client=int(whose[1]) if whose else None)
    for n in (1, 2, 33):
        x = final.task.test.x[:n]
        assert torch.allclose(program(x), final_model.outputs(final, x), atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("large", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_an_onnx_model_predicts_the_same(run, tmp_path, monkeypatch, capsys, large):
    from onnx.reference import ReferenceEvaluator
    from torch.onnx._internal.exporter import _onnx_program

    if large:
        monkeypatch.setattr(_onnx_program, "_LARGE_MODEL_THRESHOLD", 0)
    assert call(monkeypatch, "export", run, "--format", "onnx", "--out", tmp_path / "model.onnx") == 0
    program = ReferenceEvaluator(str(tmp_path / "model.onnx"))
    final = final_model.load(run)
    for n in (1, 2, 33):
        x = final.task.test.x[:n]
        (output,) = program.run(None, {program.input_names[0]: x.numpy()})
        assert torch.allclose(torch.tensor(output), final_model.outputs(final, x), atol=1e-5)
    assert (tmp_path / "model.onnx.data").exists() == large


class Wrapped(nn.Module):
    """Passes on all arguments, as models of `peft` do."""

    def __init__(self):
        super().__init__()
        self.base = nn.Bilinear(3, 2, 4)

    def forward(self, *args, **kwargs):
        return self.base(*args, **kwargs)


@pytest.mark.integration
@pytest.mark.parametrize("named", [True, False])
def test_a_model_that_passes_on_its_arguments_is_exported(tmp_path, named):
    names = ("input1", "input2", "labels") if named else (0, 1, 2)
    rows = [dict(zip(names, (torch.randn(3), torch.randn(2), 1), strict=True)) for _ in range(5)]
    data = rows if named else [tuple(row.values()) for row in rows]
    final = final_model.Final(Wrapped().eval(), Task(Wrapped, nn.functional.cross_entropy, data, data), tmp_path, None)
    assert exports.export_model(final, "torch-export", tmp_path / "model.pt2", standalone=False) == []
    program = torch.export.load(tmp_path / "model.pt2").module()
    x, _ = next(final.task.test.batches(5))
    found = program(**x) if named else program(*x)
    assert torch.allclose(found, final.module(**x) if named else final.module(*x))


@pytest.mark.integration
def test_exported_tensors_fit_the_module(run, tmp_path, monkeypatch, capsys):
    assert call(monkeypatch, "export", run, "--out", tmp_path / "m.safetensors") == 0
    module = digits(hidden=16).model()
    module.load_state_dict(load_file(tmp_path / "m.safetensors"))
    final = final_model.load(run)
    assert torch.equal(module(final.task.test.x), final_model.outputs(final, final.task.test.x))


@pytest.mark.integration
def test_runs_of_workers_have_a_model_too(tmp_path, monkeypatch, capsys):
    assert call(monkeypatch, "run", write_recipe(tmp_path), "--out", tmp_path / "run") == 0
    lines(capsys)
    assert call(monkeypatch, "predict", tmp_path / "run") == 0
    assert len(lines(capsys)) == 359
    said = refusal(monkeypatch, capsys, "predict", tmp_path / "run", "--client", 0)
    assert "has no clients" in said


@pytest.mark.integration
def test_mistakes_are_explained(run, tmp_path, monkeypatch, capsys):
    def said(*words):
        return refusal(monkeypatch, capsys, "predict", run, *words)

    np.save(tmp_path / "wide.npy", np.zeros((3, 65), dtype=np.float32))
    with (tmp_path / "huge.npy").open("wb") as file:
        np.lib.format.write_array_header_1_0(file, {"descr": "<f4", "fortran_order": False, "shape": (1 << 40, 64)})
    np.save(tmp_path / "none.npy", np.zeros((0, 64), dtype=np.float32))
    np.savez(tmp_path / "odd.npz", x=np.zeros((3, 64), dtype=np.float32), y=np.zeros(2))
    np.savez(tmp_path / "empty.npz", z=np.zeros(3))
    np.save(tmp_path / "objects.npy", np.array([{}]), allow_pickle=True)
    (tmp_path / "cut.npz").write_bytes(b"PK\x03\x04broken")
    (tmp_path / "cut.safetensors").write_bytes(b"\xff" * 40)
    (tmp_path / "text.csv").write_text("1,2\n")
    assert "shape (3, 65), but this model takes torch.float32 of shape (n, 64)" in said(tmp_path / "wide.npy")
    assert "can't be read" in said(tmp_path / "huge.npy")
    assert "there are no inputs" in said(tmp_path / "none.npy")
    assert "one entry per sample" in said(tmp_path / "odd.npz")
    assert "holds no `x`" in said(tmp_path / "empty.npz")
    assert "can't be read" in said(tmp_path / "objects.npy")
    assert "can't be read" in said(tmp_path / "cut.npz")
    assert "can't be read" in said(tmp_path / "cut.safetensors")
    assert "numpy.save" in said(tmp_path / "text.csv")
    assert "there is no file" in said(tmp_path / "nowhere.npy")
    assert "clients 0 to 11, and no client 12" in said("--client", 12)
    assert "--out " in said("--out", tmp_path / "told.csv")
    assert "can't be written" in said("--out", tmp_path / "nowhere" / "told.npz")


@pytest.mark.parametrize(
    ("x", "problem"),
    [
        (torch.full((2, 64), 255), "reach 255, but the task's reach only 1\nhint: scale them in the same way"),
        (torch.tensor([[0.0] * 64, [torch.nan] * 64]), "1 of 2 inputs hold a NaN"),
    ],
)
def test_implausible_inputs_are_refused(run, x, problem):
    final = final_model.load(run)
    with pytest.raises(DataError, match=problem):
        final_model.outputs(final, x)
    final.module.register_forward_pre_hook(lambda module, inputs: inputs[0].nan_to_num())
    with accepting(["scale"]):  # and a model that imputes may take a NaN
        assert final_model.outputs(final, x).isfinite().all()
    assert torch.equal(
        final_model.outputs(final, torch.ones(1, 64).long()), final_model.outputs(final, torch.ones(1, 64))
    )


def test_targets_outside_the_classes_are_refused(run, tmp_path, monkeypatch, capsys):
    np.savez(tmp_path / "odd.npz", x=np.zeros((3, 64), dtype=np.float32), y=np.array([1, 2, 77]))
    assert "don't match the task's" in refusal(monkeypatch, capsys, "predict", run, tmp_path / "odd.npz")


@pytest.mark.integration
def test_a_run_that_has_not_ended_has_no_model(tmp_path, monkeypatch, capsys):
    recipe = write_federated(tmp_path)

    def stop(step, measures):
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        runs.simulate(load(recipe), 12, tmp_path / "run", progress=stop)
    assert f"quorate resume {tmp_path / 'run'}" in refusal(monkeypatch, capsys, "export", tmp_path / "run")


@pytest.mark.slow
@pytest.mark.parametrize("change", ["missing", "shape", "extra", "cut"])
def test_parameters_of_another_model_are_refused(tmp_path, change):
    recipe = write_federated(tmp_path, {"comparison": {"local_only": False, "pooled": False}, "program": {"rounds": 1}})
    runs.simulate(load(recipe), 12, tmp_path / "run")
    path = tmp_path / "run" / "parameters.safetensors"
    held = load_file(path)
    if change == "missing":
        del held["0.bias"]
    if change == "shape":
        held["0.bias"] = torch.zeros(3)
    if change == "extra":
        held["9.bias"] = torch.zeros(3)
    save_file(held, path)
    if change == "cut":
        path.write_bytes(path.read_bytes()[:-10])
    with pytest.raises(QuorateError, match="can't be read" if change == "cut" else "model"):
        final_model.load(tmp_path / "run")


class Texts(nn.Module):
    """Returns an object, as models of `transformers` do."""

    def __init__(self):
        super().__init__()
        self.tokens = nn.Embedding(7, 7)

    def forward(self, input_ids, attention_mask, labels=None):
        return SimpleNamespace(logits=self.tokens(input_ids) * attention_mask[..., None])


@pytest.mark.integration
def test_a_language_model_is_exported_and_predicts_a_token_at_each_place(tmp_path):
    samples = [{"input_ids": torch.tensor([i, 1, 2]), "attention_mask": torch.ones(3), "labels": i} for i in range(4)]
    samples = [each | {"labels": each["input_ids"]} for each in samples]
    final = final_model.Final(Texts().eval(), Task(Texts, own_loss, samples, samples), tmp_path, None)
    assert exports.export_model(final, "torch-export", tmp_path / "model.pt2", standalone=False) == []
    program = torch.export.load(tmp_path / "model.pt2").module()
    x = {"input_ids": torch.tensor([[3, 1, 2]] * 5), "attention_mask": torch.ones(5, 3)}
    expected = final.module(**x).logits
    assert torch.equal(program(**x), expected)
    assert torch.equal(final_model.predictions(final, expected), expected.argmax(-1))
