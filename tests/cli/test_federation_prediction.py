from __future__ import annotations

import json

import numpy as np
import pytest
import torch

from quorate.programs.private_prediction.roles import Outcome
from quorate.serving.private import federation as private_prediction
from tests.commands import call, refusal
from tests.engines.federation_lab import create_identities


@pytest.fixture(scope="module")
def bundles(tmp_path_factory):
    """The folder of a small federation's bundles, and of inputs."""
    folder = tmp_path_factory.mktemp("federation")
    create_identities(folder, 3)
    np.save(folder / "x.npy", np.ones((2, 4), dtype=np.float32))
    return folder


@pytest.mark.integration
def test_the_client_gets_a_class_per_line_and_others_none(bundles, tmp_path, monkeypatch, capsys):
    taken = []

    def take_part(bundle, given, log, protocol):
        taken.append(given)
        return Outcome(None if given is None else torch.tensor([7, 3]))

    monkeypatch.setattr(private_prediction, "take_part", take_part)
    client = ("federation", "predict", bundles / "c0.json", "--inputs", bundles / "x.npy")
    assert call(monkeypatch, *client) == 0
    captured = capsys.readouterr()
    assert captured.out == "7\n3\n"
    assert "unless the inputs were already encoded" in captured.err
    assert taken[0].shape == (2, 4)
    assert call(monkeypatch, *client, "--json", "--out", tmp_path / "p.npz") == 0
    assert json.loads(capsys.readouterr().out) == {"prediction": [7, 3]}
    with np.load(tmp_path / "p.npz") as written:
        assert written["prediction"].tolist() == [7, 3]
    assert call(monkeypatch, "federation", "predict", bundles / "c1.json") == 0
    assert capsys.readouterr().out == ""


@pytest.mark.integration
def test_mistakes_are_explained_before_anything_is_sent(bundles, monkeypatch, capsys):
    def said(*words):
        return refusal(monkeypatch, capsys, "federation", *words)

    x = ("--inputs", bundles / "x.npy")
    assert "client 0 of this federation is the client with the inputs" in said("predict", bundles / "c0.json")
    assert "is the first server\nhint: neither" in said("predict", bundles / "c1.json", *x)
    assert "are written to an .npz file" in said("predict", bundles / "c0.json", *x, "--out", "p.txt")
    assert "are for different participants" in said("predict", bundles / "c0.json", *x, "--model", "run")
    assert "is for the model's owner" in said("predict", bundles / "c0.json", *x, "--share-columns")
    assert "there is no file" in said("predict", bundles / "c0.json", "--inputs", bundles / "absent.csv")
    np.save(bundles / "large.npy", np.full((1, 4), 1e9, dtype=np.float32))
    large = ("--inputs", bundles / "large.npy")
    assert "an input is 1e+09" in said("predict", bundles / "c0.json", *large)
    assert "4 participants" in said("relay", bundles / "identities", "--address", "127.0.0.1:9")
