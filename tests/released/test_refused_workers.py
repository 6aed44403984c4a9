"""Real workers and servers of 0.9 meet those of today, in the stopped run of private parties that 0.9 has stored."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from quorate.core.version import VERSION
from tests.commands import until
from tests.released.old_code import ROOT, make_environment

SAMPLES = Path(__file__).parent / "v0_9"
TODAY = {"PYTHONPATH": str(ROOT)}
SERVE = "-m quorate federation serve --out private --identity net --address 127.0.0.1:0 --control 127.0.0.1:0"
PREPARE = ["recipes/private_loop.py", "north", "finish"]
WORKER = """
import sys, torch, quorate
model = torch.nn.Linear(3, 2)
settings = {}
if sys.argv[1] != "fleet.json":
    settings = {"samples": 200, "privacy": quorate.DifferentialPrivacy(epsilon=3, delta=1e-4, epochs=4)}
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
with quorate.distributed(model, optimizer, "auto", federation=sys.argv[1], workers=3, **settings):
    open("trained", "w").close()
"""
TRAIN = ["-c", WORKER]

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("samples", "forked_workers")]


@contextmanager
def serve(environment, log):
    """Continue the stopped run, and give all invitations the server's address."""
    with log.open("w") as output:
        server = subprocess.Popen([sys.executable, *SERVE.split()], env=environment, stdout=output, stderr=output)
    with server:
        try:
            address = until(lambda: re.search(r"listens for clients at (\S+)\n", log.read_text()))[1]
            for path in Path().glob("*.json"):
                content = json.loads(path.read_text())
                if "addresses" in content:
                    path.write_text(json.dumps(content | {"addresses": [address]}))
            yield
        finally:
            server.kill()


def read_files():
    """Return the files of the working directory, of the parties' homes, and of the server's identity."""
    paths = [*Path().glob("*"), *Path().glob("*-home/**/*"), *Path("net").rglob("*")]
    return {path: path.read_bytes() for path in paths if path.is_file()}


def read_refusal(environment, *words):
    """Run a script that must end by itself and change no file; return its output."""
    before = read_files()
    done = subprocess.run([sys.executable, *words], env=environment, capture_output=True, text=True, timeout=120)
    assert done.returncode == 1, done.stdout + done.stderr
    assert read_files() == before
    assert "unreachable" not in done.stdout + done.stderr
    return " ".join(done.stderr.split())


@pytest.mark.slow
def test_workers_of_0_9_are_refused_lose_nothing_and_continue_after_the_upgrade(script, tmp_path):
    expected = (
        f"it runs quorate 0.9 or earlier (protocol 1), but the server runs quorate {VERSION} (protocol 2): install the"
        " server's version on all machines, and repeat the same command"
    )
    script.run_python("-m quorate federation invite net fleet --members 2 --out fleet.json")
    log = tmp_path / "server.log"
    with serve(os.environ | TODAY, log):
        for name, words in [("north", PREPARE), ("east", [*TRAIN, "east.json"]), ("fleet", [*TRAIN, "fleet.json"])]:
            assert f"the server refuses `{name}`: {expected}" in read_refusal(make_environment("0.9"), *words)
    assert " ".join(log.read_text().split()).count(expected) == 3

    script.run_parties("finish")
    assert json.loads(Path("north-columns.json").read_text()) == json.loads(
        (SAMPLES / "private/columns.json").read_text()
    )


@pytest.mark.slow
def test_a_server_of_0_9_refuses_the_workers_of_today_at_once(tmp_path):
    with serve(make_environment("0.9"), tmp_path / "server.log"):
        for words in (PREPARE, [*TRAIN, "east.json"]):
            refusal = read_refusal(os.environ | TODAY, *words)
            assert f"which runs quorate {VERSION}: the server runs quorate 0.9 or earlier" in refusal
            assert "install the same version on all machines, and repeat the same commands" in refusal
