"""`--device` and `--threads` of commands, on the emulated GPU."""

import json
import urllib.request

import pytest
import torch

import quorate
from quorate.runs import run as runs
from quorate.runs import run_folder
from quorate.tasks.language.model import Gpt
from tests import emulated_gpu
from tests.commands import call, refusal, stop_at, write_recipe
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
    serve(monkeypatch, capsys, ask, run, "--device", "cuda", "--precision", "bfloat16")
    with torch.autocast("cpu", torch.bfloat16):
        assert outputs[2] == quorate.load(run).model(torch.full((1, 64), 0.5)).tolist()


def test_generate_and_serve_compute_in_the_given_precision(run, monkeypatch, capsys):
    dtypes = []
    compute = Gpt.compute

    def record(*given):
        logits = compute(*given)
        dtypes.append(logits.dtype)
        return logits

    monkeypatch.setattr(Gpt, "compute", record)
    words = ("generate", run, "abc", "--max-tokens", 1)
    assert call(monkeypatch, *words) == 0
    assert call(monkeypatch, *words, "--precision", "float16") == 0
    serve(monkeypatch, capsys, lambda url: call(monkeypatch, *words, "--server", url), run, "--precision", "bfloat16")
    assert dtypes == [torch.float32, torch.float16, torch.bfloat16]


def write_short(folder, **tables):
    program = {"name": "synchronous_sgd", "steps": 3, "batch": 4}
    quick = {"workers": 2, "record": {"checkpoint": 1}, "diagnosis": {"trials": 0}}
    return write_recipe(folder, quick | {"program": program} | tables)


def test_run_and_predict_use_the_gpu_only_if_they_are_asked_to(monkeypatch, capsys, tmp_path):
    emulated_gpu.install(monkeypatch)
    found, forward, printed = set(), torch.nn.ReLU.forward, set()
    monkeypatch.setattr(torch.nn.ReLU, "forward", lambda own, x: found.add(x.device.type) or forward(own, x))
    for name, words in (("cpu", []), ("cuda:0", ["--device", "cuda"])):
        assert call(monkeypatch, "run", write_short(tmp_path), "--out", tmp_path / name, *words) == 0
        assert ("--device cuda" in capsys.readouterr().err) == (not words)
        assert (run_folder.read(tmp_path / name)["device"], bool(emulated_gpu.BACKWARD_PASSES)) == (name, bool(words))
        found.clear()
        assert call(monkeypatch, "predict", tmp_path / name, *words) == 0
        printed.add(capsys.readouterr().out)
        assert name.partition(":")[0] in found
    assert len(printed) == 1


def test_a_missing_gpu_is_never_silent(monkeypatch, capsys, tmp_path):
    recipe = write_short(tmp_path, processes={"device": "cuda"})
    for device, reason in (("cuda", "finds no GPU"), ("mps", "federated programs only"), ("gpu", "got `gpu`")):
        assert reason in refusal(monkeypatch, capsys, "run", recipe, "--out", tmp_path / "run", "--device", device)
    real = ("run", recipe, "--workers", 2, "--out", tmp_path / "run", "--device", "cuda")
    assert "finds no GPU" in refusal(monkeypatch, capsys, *real)
    assert not (tmp_path / "run").exists()
    assert "CUDA_VISIBLE_DEVICES" in refusal(monkeypatch, capsys, "run", recipe, "--workers", 2, "--device", "cuda:1")
    assert call(monkeypatch, "run", recipe, "--out", tmp_path / "run") == 0
    assert 'computing on the CPU: the recipe has `device = "cuda"`' in capsys.readouterr().err


def test_a_run_is_resumed_on_another_device_only_if_that_is_asked_for(monkeypatch, capsys, tmp_path):
    run, threads = tmp_path / "run", []
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):  # noqa: PT012
        emulated_gpu.install(patch)
        runs.begin(
            runs.load_recipe(write_short(tmp_path), None, 2), "simulator", 2, run, None, stop_at(2), device="cuda"
        )
    assert "has computed on cuda:0" in refusal(monkeypatch, capsys, "resume", run)
    monkeypatch.setattr(torch, "set_num_threads", threads.append)
    assert call(monkeypatch, "resume", run, "--device", "cpu", "--threads", 3) == 0
    assert "`device` changes from cuda:0 to cpu" in capsys.readouterr().err
    facts = run_folder.read(run)
    assert (facts["device"], facts["threads"], run_folder.read_run_recipe(run).simulator.threads, threads[0]) == (
        "cpu",
        3,
        3,
        3,
    )
