"""Round time of the same recipe on Flower and on Quorate's own server.

The 2NN of McMahan et al. on MNIST with two clients: a SuperLink with TLS and node keys and two SuperNodes on loopback,
and then Quorate's own server and clients. With `--kill`, the ServerApp is killed in the second round, and another run
resumes from its folder. It needs an environment with the extra `flower`. `--quick` has two rounds.

Reading: The same recipe trains an MLP on loopback, once on the runtime of Flower 1.41 and once with Quorate's own
server. The last column checks that the runtime does not change the result.
"""

from __future__ import annotations

import argparse
import ctypes
import importlib.util
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

from cryptography.hazmat.primitives import serialization as forms
from cryptography.hazmat.primitives.asymmetric import ec

from benchmarks.support.figures import data_folder, figure, quartiles, run, skip
from quorate.core.jsonl import read_lines
from quorate.runs import run as runs
from quorate.runs import run_folder
from quorate.runs.flower.project import write_app
from quorate.runs.recipe.recipe import Recipe, load
from quorate.runs.run import begin

HERE = Path(__file__).parent
BIN = Path(sys.executable).parent
CLIENTS = 2
_ADOPTS_ORPHANS = 36  # PR_SET_CHILD_SUBREAPER of prctl(2)


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def certificates(where: Path) -> None:
    """Write an authority, and a certificate for loopback: ca.crt, server.pem, server.key."""
    for words in (
        "req -x509 -newkey rsa:2048 -nodes -days 2 -keyout ca.key -out ca.crt -subj /CN=bench",
        "req -newkey rsa:2048 -nodes -keyout server.key -out server.csr -subj /CN=localhost",
    ):
        subprocess.run(["openssl", *words.split()], cwd=where, check=True, capture_output=True)
    (where / "san").write_text("subjectAltName=DNS:localhost,IP:127.0.0.1,IP:::1")
    words = "x509 -req -in server.csr -CA ca.crt -CAkey ca.key -CAcreateserial -days 2 -extfile san -out server.pem"
    subprocess.run(["openssl", *words.split()], cwd=where, check=True, capture_output=True)


def node_key(path: Path) -> None:
    """Write a private key, and its public one beside it."""
    key = ec.generate_private_key(ec.SECP384R1())
    path.write_bytes(key.private_bytes(forms.Encoding.PEM, forms.PrivateFormat.OpenSSH, forms.NoEncryption()))
    path.chmod(0o600)
    public = key.public_key().public_bytes(forms.Encoding.OpenSSH, forms.PublicFormat.OpenSSH)
    path.with_suffix(".pub").write_bytes(public)


def started() -> dict[int, str]:
    """Return the running processes that this one has started, directly or not, and their commands."""
    found, waiting = dict[int, str](), [os.getpid()]
    while waiting:
        process = Path("/proc", str(waiting.pop()))
        for children in process.glob("task/*/children"):
            with suppress(OSError):  # a process may end meanwhile
                waiting += map(int, children.read_text().split())
        with suppress(OSError):
            command = (process / "cmdline").read_bytes().replace(b"\0", b" ").decode()
            if command and int(process.name) != os.getpid():  # a process that has ended has none
                found[int(process.name)] = command
    return found


def kill(which: Callable[[str], bool] = lambda command: True) -> int:
    pids = [pid for pid, command in started().items() if which(command)]
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    return len(pids)


def wait_for(what: str, done: Callable[[], bool], seconds: float) -> None:
    until = time.monotonic() + seconds
    while not done():
        if time.monotonic() > until:
            raise SystemExit(f"{what}: not after {seconds:g} s")
        time.sleep(0.2)


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def federation(where: Path, data: Path | None) -> Iterator[dict[str, str]]:
    """Start a SuperLink and its SuperNodes; yields the environment for `flwr`."""
    quiet = "FLWR_TELEMETRY_ENABLED=0 FLWR_DISABLE_UPDATE_CHECK=1 FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION=1"
    env = os.environ | dict(each.split("=") for each in quiet.split())
    env |= {"FLWR_HOME": str(where), "OMP_NUM_THREADS": "1", "PATH": f"{BIN}:{os.environ['PATH']}"}
    certificates(where)
    port = free_port()
    (where / "config.toml").write_text(
        f'[superlink]\ndefault = "bench"\n[superlink.bench]\naddress = "127.0.0.1:{port}"\n'
        f'root-certificates = "{where}/ca.crt"\n'
    )

    def start(name: str, words: list[str]) -> None:
        log = (where / f"{name}.log").open("w")
        subprocess.Popen([str(BIN / words[0]), *words[1:]], cwd=where, env=env, stdout=log, stderr=subprocess.STDOUT)

    try:
        tls = "--ssl-ca-certfile ca.crt --ssl-certfile server.pem --ssl-keyfile server.key --enable-supernode-auth"
        place = f"--database state.db --host 127.0.0.1 --port {port}"
        start("superlink", ["flower-superlink", *tls.split(), *place.split()])
        wait_for("the SuperLink listens", lambda: listens(port), 60)
        for number in range(CLIENTS):
            node_key(where / f"node{number}")
            words = ["supernode", "register", f"node{number}.pub", "bench"]
            subprocess.run([BIN / "flwr", *words], cwd=where, env=env, check=True, capture_output=True, timeout=120)
            config = f'partition-id={number} num-partitions={CLIENTS} home="{where}/homes"'
            config += f' data="{data}"' if data else ""
            link = f"--root-certificates ca.crt --superlink 127.0.0.1:{port} --port {free_port()}"
            key = f"--auth-supernode-private-key node{number}"
            start(f"node{number}", ["flower-supernode", *link.split(), *key.split(), "--node-config", config])
        yield env
    finally:
        while kill():
            time.sleep(0.2)


def flwr_run(where: Path, env: dict[str, str], config: str) -> subprocess.Popen[bytes]:
    words = ["run", str(where / "app"), "bench", "--stream", "--run-config", config]
    log = (where / "run.log").open("a")
    return subprocess.Popen([BIN / "flwr", *words], cwd=where, env=env, stdout=log, stderr=subprocess.STDOUT)


def on_flower(where: Path, recipe: Recipe, data: Path | None, killed: bool) -> dict[str, object]:
    write_app(where / "app", recipe, where / "run")
    config = f'out="{where}/run"' + (f' data="{data}"' if data else "")
    began = time.monotonic()
    found: dict[str, object] = {}
    with federation(where, data) as env:
        running = flwr_run(where, env, config)
        try:
            if killed:
                lines = where / "run" / "metrics.jsonl"
                wait_for("the first round", lambda: lines.exists() and bool(read_lines(lines)), 300)
                found["killed"] = kill(lambda command: "flwr-serverapp" in command)
                running.wait(timeout=100)
                running = flwr_run(where, env, config)
            running.wait(timeout=400)
        finally:
            running.kill()
        if not (where / "run" / "run.json").exists() or run_folder.read(where / "run")["status"] != "finished":
            raise SystemExit((where / "run.log").read_text()[-6000:] + (where / "node0.log").read_text()[-3000:])
    found["seconds a round"] = seconds_a_round(where / "run")
    found["seconds in all"] = time.monotonic() - began
    return found | {"result": run_folder.read(where / "run")["result"]}


def seconds_a_round(run: Path) -> list[float]:
    """Return how long each round but the first took."""
    clocks = [line["clock_seconds"] for line in read_lines(run / "rounds.jsonl")]
    return [b - a for a, b in pairwise(clocks)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--recipe", type=Path, default=HERE / "federation_mnist.toml")
    parser.add_argument("--data", type=Path, default=data_folder(), help="folder of data sets")
    parser.add_argument("--kill", action="store_true", help="kill the ServerApp in the second round")
    parser.add_argument("--quick", action="store_true")
    given = parser.parse_args()
    if importlib.util.find_spec("flwr") is None:
        skip("Flower is needed: `pip install '.[flower]'`, in an environment of its own")
    if given.data is None:
        skip("MNIST is needed: --data FOLDER")
    ctypes.CDLL(None).prctl(_ADOPTS_ORPHANS, 1)  # so that `started` finds the processes of those that have ended
    data, recipe = given.data.resolve(), load(given.recipe)
    rounds = 2 if given.quick else given.rounds
    program = {**recipe.tables["program"], "rounds": rounds, "cohort": CLIENTS, "quorum": CLIENTS}
    patience = recipe.federation.model_copy(update={"absence": 60.0, "reconnect_grace": 120.0})
    recipe = replace(recipe, workers=CLIENTS, tables={**recipe.tables, "program": program}, federation=patience)
    with tempfile.TemporaryDirectory() as name:
        where = Path(name)
        simulated = runs.simulate(recipe, CLIENTS, where / "simulated", data)
        found = on_flower(where, recipe, data, given.kill)
        own = begin(recipe, "federation", recipe.workers, where / "own", data)
        own_rounds = seconds_a_round(where / "own")
    contenders = (
        ("Flower", found.pop("seconds a round"), found.pop("result"), found),
        ("Quorate's server", own_rounds, own, {}),
    )
    for name, seconds, result, more in contenders:
        place = {"table": "MNIST, two clients", "row": name}
        if seconds:
            low, middle, high = quartiles(seconds)
            figure(
                f"{name}: seconds of a round", middle, unit="s", column="time per round", quartiles=[low, high], **place
            )
        same = result["parameters_sha256"] == simulated["parameters_sha256"]
        text = "equal" if same else "different"
        figure(
            f"{name}: parameters as simulated",
            int(same),
            1,
            text=text,
            column="final parameters, compared with the simulator's",
            **place,
            **more,
        )


if __name__ == "__main__":
    run(main)
