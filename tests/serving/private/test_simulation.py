from __future__ import annotations

import json
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from sklearn.datasets import load_digits
from torch import nn

from quorate.cli import federation_prediction
from quorate.core.errors import QuorateError, RunError
from quorate.runs import final_model
from quorate.serving.private import simulation
from quorate.serving.private.simulation import batch_size
from quorate.tasks import Data, Task
from tests.commands import call, refusal, write_recipe
from tests.tiny import randn

THREE = ("--private", "--protocol", "three-party")
LINKS = 'uplink = "1 GB/s"\ndownlink = "1 GB/s"\nlatency = 10.0\n'


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """A run with a digit classifier."""
    folder = tmp_path_factory.mktemp("private")
    with pytest.MonkeyPatch.context() as patched:
        assert call(patched, "run", write_recipe(folder), "--simulate", 2, "--out", folder / "run") == 0
    return folder / "run"


@pytest.mark.integration
def test_private_predictions_are_those_of_the_model(run, tmp_path, monkeypatch, capsys):
    assert call(monkeypatch, "predict", run, "--json") == 0
    plain = json.loads(capsys.readouterr().out)
    assert call(monkeypatch, "predict", run, *THREE, "--json", "--out", tmp_path / "p.npz") == 0
    captured = capsys.readouterr()
    found = json.loads(captured.out)
    assert np.mean(np.array(found["prediction"]) == plain["prediction"]) > 0.99
    assert found["measures"]["accuracy"] == pytest.approx(plain["measures"]["accuracy"], abs=0.01)
    assert found["private"]["rounds"] == 8
    assert found["private"]["sent_bytes"] > found["private"]["dealt_bytes"] > 0
    assert "8 rounds per batch of 359" in captured.err
    with np.load(tmp_path / "p.npz") as written:
        assert written["prediction"].tolist() == found["prediction"]
        assert written.files == ["prediction"]


@pytest.fixture
def inputs(tmp_path):
    """A file with five digits."""
    np.save(tmp_path / "x.npy", (load_digits().data[:5] / 16).astype(np.float32))
    return tmp_path / "x.npy"


@pytest.mark.integration
def test_two_parties_are_the_default_and_need_a_cluster_of_two(run, inputs, tmp_path, monkeypatch, capsys):
    assert call(monkeypatch, "predict", run, inputs, "--json") == 0
    plain = json.loads(capsys.readouterr().out)
    (tmp_path / "two.toml").write_text(f"[[node]]\nranks = [0, 1]\n{LINKS}")
    assert call(monkeypatch, "predict", run, inputs, "--private", "--json", "--cluster", tmp_path / "two.toml") == 0
    captured = capsys.readouterr()
    found = json.loads(captured.out)
    assert (found["protocol"], found["prediction"]) == ("two-party", plain["prediction"])
    assert found["private"].keys() == {"seconds", "sent_bytes", "dealt_bytes", "rounds", "batch"}
    assert found["private"]["seconds"] > 20 * found["private"]["rounds"]
    assert "semi-honest" in captured.err


@pytest.mark.integration
@pytest.mark.parametrize("obstacle", ["describes rank 2 or 3", "takes numbers below 128", "would send about"])
def test_three_parties_take_over_with_a_note(obstacle, run, inputs, tmp_path, monkeypatch, capsys):
    (tmp_path / "machines.toml").write_text(f"[[node]]\nranks = [0, 1, 2, 3]\n{LINKS}" if "rank" in obstacle else LINKS)
    if "128" in obstacle:
        np.save(inputs, 200 * np.load(inputs))
        assert obstacle in refusal(monkeypatch, capsys, "predict", run, inputs, "--private", "--protocol", "two-party")
    elif "send" in obstacle:
        monkeypatch.setattr(simulation, "_MOST_DEFAULT_BYTES", 1000)
    words = ("predict", run, inputs, "--private", "--json", "--cluster", tmp_path / "machines.toml")
    assert call(monkeypatch, *words) == 0
    captured = capsys.readouterr()
    assert json.loads(captured.out)["protocol"] == "three-party"
    assert obstacle in " ".join(captured.err.split())


@pytest.mark.integration
def test_slower_links_cost_time(run, tmp_path, monkeypatch, capsys):
    text = 'seconds_per_sample = 0.0\nuplink = "1 GB/s"\ndownlink = "1 GB/s"\nlatency = '
    (tmp_path / "near.toml").write_text(text + "0.0")
    (tmp_path / "far.toml").write_text(text + '"10 s"')
    seconds = []
    for name in ("near", "far"):
        assert call(monkeypatch, "predict", run, *THREE, "--json", "--cluster", tmp_path / f"{name}.toml") == 0
        captured = capsys.readouterr()
        assert "`seconds_per_sample` is not used" in captured.err
        seconds.append(json.loads(captured.out)["private"]["seconds"])
    assert seconds[1] - seconds[0] > 8 * 20


@pytest.mark.integration
def test_mistakes_are_explained(run, tmp_path, monkeypatch, capsys):
    np.save(tmp_path / "large.npy", np.full((1, 64), 1e4, dtype=np.float32))
    said = refusal(monkeypatch, capsys, "predict", run, tmp_path / "large.npy", "--private")
    assert said.startswith("an input is 10000, and private prediction takes numbers below 4096")
    with pytest.raises(QuorateError, match="an input is nan, and private prediction takes only finite"):
        simulation.simulate(final_model.load(run), torch.full((1, 64), torch.nan))
    assert "--private --cluster" in refusal(monkeypatch, capsys, "predict", run, "--cluster", "mixed")
    assert "--private --protocol" in refusal(monkeypatch, capsys, "predict", run, "--protocol", "two-party")


@pytest.mark.integration
@pytest.mark.parametrize("simulate", [simulation.simulate, simulation.simulate_two_parties])
def test_values_out_of_range_are_refused_although_the_test_data_fit(run, simulate):
    final = final_model.load(run)
    first = next(each for each in final.module.modules() if isinstance(each, nn.Linear))
    nn.init.constant_(first.weight, 1.0)
    with pytest.raises(QuorateError, match=r"below (4096|2048)"):
        simulate(final, torch.full((1, 64), 100.0))


def test_a_model_whose_classes_would_change_is_refused():
    model, x = nn.Linear(2, 2, bias=False), torch.tensor([[1000.0, 0.0], [0.0, 1000.0]])
    model.weight.data = torch.eye(2)
    simulation.require_same_classes(model, x, 8)
    with model.register_forward_hook(lambda module, inputs, output: -output), pytest.raises(RunError, match="2 of 2"):
        simulation.require_same_classes(model, x, 8)
    model.weight.data *= 5e-6  # rounds to 0, so that the first class always wins
    assert "1 of 2 test inputs" in simulation.require_same_classes(model, x, 8)
    with pytest.raises(RunError, match="10 of 20 test inputs"):
        simulation.require_same_classes(model, x.repeat(10, 1), 8)


@pytest.mark.integration
def test_the_rows_of_a_table_get_their_labels_and_a_real_owner_gets_a_note(tmp_path, monkeypatch, capsys):
    rows = [(f"row{i}", 5000 + i + 900 * (i % 2), ("low", "high")[i % 2]) for i in range(40)]
    lines = ["id,size,kind", *(",".join(map(str, row)) for row in rows)]
    (tmp_path / "t.csv").write_text("\n".join(lines))
    (tmp_path / "r.toml").write_text(
        'workers = 1\n[task]\nname = "table"\nfile = "t.csv"\ntarget = "kind"\nmodel = "linear"\n'
        '[program]\nname = "synchronous_sgd"\nsteps = 10\nbatch = 16\n[optimizer]\nname = "sgd"\nlr = 1.0\n'
    )
    assert call(monkeypatch, "run", tmp_path / "r.toml", "--data", tmp_path, "--out", tmp_path / "run") == 0
    capsys.readouterr()
    words = ("predict", tmp_path / "run", tmp_path / "t.csv", "--private", "--data", tmp_path)
    expected = ["id,prediction", *(f"{key},{kind}" for key, _, kind in rows)]
    assert call(monkeypatch, *words) == 0
    assert capsys.readouterr().out.split() == expected
    assert call(monkeypatch, *words, "--protocol", "three-party", "--out", tmp_path / "p.csv") == 0
    assert (tmp_path / "p.csv").read_text().split() == expected
    federation_prediction._load_offer(tmp_path / "run", tmp_path, share_columns=False)
    assert "must be encoded in the same way" in capsys.readouterr().err
    (tmp_path / "t.csv").rename(tmp_path / "new.csv")
    assert "--data FOLDER" in refusal(monkeypatch, capsys, *words[:2], *words[3:])
    assert call(monkeypatch, *words[:2], tmp_path / "new.csv", *words[3:]) == 0
    assert capsys.readouterr().out.split() == expected


@pytest.mark.integration
@pytest.mark.parametrize(("task", "protocol"), [("logistic_regression", "two-party"), ("svm", "three-party")])
def test_the_class_of_a_linear_model_is_the_sign_of_its_output(task, protocol, tmp_path, monkeypatch, capsys):
    (tmp_path / "r.toml").write_text(
        f'workers = 1\n[task]\nname = "{task}"\nfile = "generated"\nfeatures = 4\nsamples = 80\n'
        '[program]\nname = "synchronous_sgd"\nsteps = 10\nbatch = 16\n[optimizer]\nname = "sgd"\nlr = 1.0\n'
    )
    assert call(monkeypatch, "run", tmp_path / "r.toml", "--out", tmp_path / "run") == 0
    capsys.readouterr()
    found = []
    for options in ((), ("--private", "--protocol", protocol)):
        assert call(monkeypatch, "predict", tmp_path / "run", "--json", *options) == 0
        found.append(json.loads(capsys.readouterr().out))
    plain, private = found
    assert private["prediction"] == [int(each > 0) for each in plain["prediction"]]
    assert private["measures"] == {"agreement": 1.0, "accuracy": plain["measures"]["accuracy"]}


@pytest.mark.parametrize(
    ("last", "loss", "labels", "is_accepted"),
    [
        (nn.Identity(), nn.BCEWithLogitsLoss(), [0.0, 1.0], True),
        (nn.Sigmoid(), nn.BCELoss(), [0.0, 1.0], True),
        (nn.Identity(), nn.MSELoss(), [0.0, 1.0], False),
        (nn.Sigmoid(), nn.MSELoss(), [0.2, 0.7], False),
    ],
)
def test_a_single_output_must_decide_between_two_classes(last, loss, labels, is_accepted, tmp_path):
    model, data = nn.Sequential(nn.Linear(3, 1), last), Data(randn(2, 3), torch.tensor(labels)[:, None])
    final = final_model.Final(model, Task(lambda: model, loss, data, data), tmp_path, None)
    with nullcontext() if is_accepted else pytest.raises(RunError, match="predicts numbers"):
        simulation.offer(final)


def test_a_layer_with_too_large_outputs_is_named():
    model = nn.Sequential(nn.Linear(4, 4), nn.ReLU())
    assert batch_size(model, randn(3, 4)) == 1000
    with torch.no_grad():
        model[0].weight.fill_(3000.0)
        model[0].bias.zero_()
    with pytest.raises(RunError, match=r"layer 0 of this model, Linear.* computes numbers up to 12000"):
        batch_size(model, torch.ones(3, 4))
