"""`--device` and `--threads` of `generate` and `serve`, on the emulated GPU."""

import json
import urllib.request

import pytest
import torch

import quorate
from quorate.tasks.language.model import Gpt
from tests import emulated_gpu
from tests.commands import call, refusal
from tests.tasks.language.models import trained

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return trained(tmp_path_factory.mktemp("language"))


@pytest.fixture
def devices(monkeypatch):
    """The devices on which a language model has computed, on a machine with a GPU."""
    emulated_gpu.install(monkeypatch)
    found, compute = set(), Gpt.compute
    monkeypatch.setattr(Gpt, "compute", lambda own, x, *more: found.add(x.device.type) or compute(own, x, *more))
    return found


def test_generate_uses_the_gpu_only_if_it_is_asked_to(run, devices, monkeypatch, capsys):
    threads, texts = [], set()
    monkeypatch.setattr(torch, "set_num_threads", threads.append)
    capsys.readouterr()
    for words, device in (([], "cpu"), (["--device", "cpu"], "cpu"), (["--device", "auto", "--threads", 3], "cuda")):
        devices.clear()
        assert call(monkeypatch, "generate", run, "abc", "--max-tokens", 9, *words) == 0
        out, err = capsys.readouterr()
        texts.add(out)
        assert (devices, "--device cuda" in err) == ({device}, not words)
    assert (len(texts), threads[-1]) == (1, 3)
    assert "finds only 1" in refusal(monkeypatch, capsys, "generate", run, "abc", "--device", "cuda:1")


def serve(monkeypatch, capsys, ask, *words):
    """Run `quorate serve` in this process until a function of its URL has returned."""
    capsys.readouterr()
    monkeypatch.setattr("quorate.cli.serve._wait_for_signal", lambda: ask(capsys.readouterr().out.split()[1]))
    assert call(monkeypatch, "serve", *words, "--http", "127.0.0.1:0") == 0


def test_serve_writes_on_the_gpu_for_those_with_its_key(run, devices, monkeypatch, capsys, tmp_path):
    def ask(url):
        words = ("generate", run, "abc", "--max-tokens", 3, "--server", url)
        assert "set QUORATE_API_KEY" in refusal(monkeypatch, capsys, *words)
        monkeypatch.setenv("QUORATE_API_KEY", " ")
        assert "QUORATE_API_KEY must hold one key" in refusal(monkeypatch, capsys, *words)
        monkeypatch.setenv("QUORATE_API_KEY", "secret")
        assert call(monkeypatch, *words) == 0

    (tmp_path / "key").write_text("secret\n")
    serve(monkeypatch, capsys, ask, run, "--device", "cuda", "--api-key-file", tmp_path / "key")
    assert devices == {"cuda"}


def test_serve_predicts_on_the_gpu_what_it_does_on_the_cpu(monkeypatch, capsys, tmp_path):
    def ask(url):
        with urllib.request.urlopen(f"{url}/predict", json.dumps({"x": [[0.5] * 64]}).encode(), timeout=60) as reply:
            outputs.append(json.load(reply)["output"])

    run = quorate.run("first_run", program={"name": "synchronous_sgd", "steps": 2}, out=tmp_path / "run").folder
    outputs = []
    emulated_gpu.install(monkeypatch)
    for device in ("cpu", "cuda"):
        serve(monkeypatch, capsys, ask, run, "--device", device)
    assert outputs[0] == outputs[1]
