"""The command `quorate serve`: it says where it listens, ends on Ctrl-C, and refuses options that don't fit."""

from __future__ import annotations

import json
import signal
import urllib.request

import pytest

import quorate
from tests.commands import refusal, started


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--as", "cloud"], "--as cloud needs --identity\nhint: --identity FOLDER, made by"),
        (["--as", "device"], "--as device needs --invitation\nhint: --invitation FILE"),
        (["--cut", "2"], "--cut is not for the whole model\nhint: --as device"),
        (["--as", "cloud", "--identity", "net", "--codec", "int8"], "--codec is not for --as cloud"),
        (["--as", "device", "--identity", "net"], "--identity is not for --as device\nhint: --as cloud"),
        (["--allow-origin", "example.org"], "--allow-origin takes SCHEME://HOST[:PORT]"),
        (["--as", "cloud", "--identity", "net", "--allow-origin", "*"], "--allow-origin is for the HTTP endpoint"),
        (["--api-key-file", "none"], "the file of --api-key-file can't be read"),
        (["--http", "0.0.0.0:8000"], "without an API key, anybody who reaches 0.0.0.0:8000 could use the model"),
        (["--http", "0.0.0.0:8000", "--no-api-key"], "is not a run folder"),
        (["--device", "gpu"], "--device takes cpu, cuda, cuda:N, mps or auto; got `gpu`"),
        (["--device", "cuda:99"], "`--device cuda:99` is given, but PyTorch finds"),
        ([], "is not a run folder"),
    ],
)
def test_a_mistake_gets_a_hint(monkeypatch, capsys, tmp_path, words, message):
    assert message in refusal(monkeypatch, capsys, "serve", tmp_path / "none", *words)


@pytest.mark.integration
def test_it_answers_until_it_is_stopped(tmp_path):
    run = quorate.run("first_run", program={"name": "synchronous_sgd", "steps": 2}, out=tmp_path / "run").folder
    with started("serve", run, "--http", "127.0.0.1:0") as process:
        url = process.stdout.readline().split()[1]
        body = json.dumps({"x": [[0] * 64]}).encode()
        with urllib.request.urlopen(f"{url}/predict", body, timeout=20) as reply:
            assert len(json.loads(reply.read())["prediction"]) == 1
        process.send_signal(signal.SIGTERM)  # as Ctrl-C, which a shell's background jobs ignore
        out, err = process.communicate(timeout=60)
    assert (process.returncode, out, err) == (0, "", "stopped\n")
