"""Round time and memory of a real federation with a 500 MB model.

The server and each client are processes that run a recipe, as `quorate federation serve` and `join` do, with mutual TLS
on loopback. They keep their state in the folder of temporary files, which must be on a disk.

Time: two clients reply with a multiple of the model, so that the round has no local training and no evaluation. It has
everything else: checksums, files, validation, the sum, and the new model on the disk. Three peers alternate with it.
`bare` only moves the same bytes over TLS sockets, between buffers that exist already. `grpc` only moves them through
gRPC with TLS, in messages of 1 MiB. `checked` adds to `bare` what the protocol and durability demand of any
implementation: the SHA-256 of model and replies on both sides, and each reply and the new model written to the server's
disk. The first round of each contender is left out.

Memory: the peak resident set, mapped files included, less that of the same process with a model of 1 MB. The server's
is that of its whole life, from building the model to writing the report. A client's is that until its last round;
it is also measured with FedAvg and one step of SGD. `--only` also offers a codec, secure aggregation and a robust
aggregator.

Eight clients need 12 GB. The full run takes 8 minutes; `--quick` has a model of 50 MB.

Reading: The server and the clients share two cores and one disk. The first table times a round without training,
relative to sending the same bytes over bare TLS sockets.

Its second and third rows are baselines without Quorate. The third adds the checksums and the writes to disk that any
durable protocol needs, so it is the fairer comparison.

The second table shows the peak memory above that of the same process with a tiny model.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import subprocess
import tempfile
import time
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.federations.bare_grpc import time_grpc_rounds
from benchmarks.federations.bare_tls import time_bare_rounds
from benchmarks.federations.federation import free_port, identities
from benchmarks.support.figures import figure, run
from benchmarks.support.paths import python_command
from quorate.core.memory import keep_freed_memory
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from quorate.runs.federation.client import run_client
from quorate.runs.federation.server import run_server
from quorate.runs.recipe.recipe import load

TASK = Path(__file__).with_name("large_rounds_task.py")
RECIPE = """
workers = {clients}
[task]
name = "task.py:layers"
megabytes = {megabytes}
[program]
name = "federated"
rounds = {rounds}
cohort = {clients}
quorum = {clients}
gathering = 600.0
[algorithm]
name = "{algorithm}"
[optimizer]
name = "sgd"
lr = 0.01
[record]
evaluate = {evaluate}
[comparison]
clients = 0
[federation]
reconnect_most = 0.5
keepalive = 30.0
"""
VARIANTS = {
    "int8": '[[codec]]\nname = "int8"',
    "secure": "[privacy]\nsecure_aggregation = true\nmin_clients = 2",
    "median": '[aggregator]\nname = "median"',
}


def read_peak() -> int:
    """Return the bytes of this process's largest resident set so far."""
    return 1024 * int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])


def run_member(folder: Path, address: str, number: int) -> None:
    """Be a client, or with the number -1 the server, and print the measurements as JSON."""
    keep_freed_memory()  # as every command does
    recipe, stamps, peaks = load(folder / "recipe.toml"), list[tuple[float, float]](), list[int]()

    def note(*_: object) -> None:
        stamps.append((time.perf_counter(), time.process_time()))
        peaks.append(read_peak())

    if number < 0:
        server = ServerIdentity.load(folder / "identities")
        asyncio.run(run_server(folder / "run", recipe, server, address, progress=note))
    else:
        client = replace(ClientIdentity.load(folder / f"c{number}.json"), addresses=(address,))
        (home := folder / f"home-{number}").mkdir()
        asyncio.run(run_client(client, recipe, home, give_up=300, sends=note))
    seconds, cpu = ([b - a for a, b in pairwise(each)] for each in zip(*stamps, strict=True))
    print(json.dumps({"seconds": seconds, "cpu": cpu, "rounds": peaks[-1], "whole": read_peak()}))


def run_federation(megabytes: int, clients: int, rounds: int, trains: bool = False, more: str = "") -> list[Any]:
    """Return the measurements of the server and of each client.

    Args:
        trains: Whether clients train by FedAvg, and the server evaluates each round's model.
        more: Further tables of the recipe.
    """
    with tempfile.TemporaryDirectory() as name:
        folder, algorithm = Path(name), "fed_avg" if trains else "task.py:Shrink"
        sizes = {"clients": clients, "megabytes": megabytes, "rounds": rounds}
        recipe = RECIPE.format(algorithm=algorithm, evaluate=int(trains), **sizes)
        (folder / "recipe.toml").write_text(recipe + more)
        (folder / "task.py").write_text(TASK.read_text())
        identities(folder, clients)
        command = [*python_command(__file__), "--member", name, f"127.0.0.1:{free_port()}"]
        with (folder / "log").open("w") as log:
            members = [
                subprocess.Popen([*command, str(number)], stdout=subprocess.PIPE, stderr=log)
                for number in range(-1, clients)
            ]
        try:
            while None in (codes := [each.poll() for each in members]) and not any(codes):
                time.sleep(0.2)
        finally:
            for each in members:
                each.kill()
        printed = [each.communicate()[0] for each in members]
        if any(codes):
            raise SystemExit(f"the federation has failed:\n{(folder / 'log').read_text()[-3000:]}")
        return [json.loads(each.splitlines()[-1]) for each in printed]


def record_memory(row: str, members: list[Any], idle: list[Any], megabytes: int, target: float | None = None) -> None:
    """Record the memory of the server and of the largest client, in models."""
    model, place = (
        1e6 * (megabytes - 1),
        {"table": "peak memory, in multiples of the model's size", "row": row, "unit": "x", "at_least": False},
    )
    whole, in_rounds = ((members[0][key] - idle[0][key]) / model for key in ("whole", "rounds"))
    figure(f"{row}: server", whole, target, column="server", until_last_round=in_rounds, **place)
    client = (max(each["rounds"] for each in members[1:]) - idle[1]["rounds"]) / model
    figure(f"{row}: client", client, column="client", **place)


def measure_time(megabytes: int, repeats: int, idle: list[Any]) -> None:
    """Record the time of a round with two clients, and their memory."""
    seconds: dict[str, list[float]] = {"ours": [], "bare": [], "grpc": [], "checked": []}
    for _ in range(repeats):
        seconds["bare"] += time_bare_rounds(megabytes * 10**6, 4)
        seconds["grpc"] += time_grpc_rounds(megabytes * 10**6, 3)
        seconds["checked"] += time_bare_rounds(megabytes * 10**6, 3, checked=True)
        members = run_federation(megabytes, 2, 4)
        seconds["ours"] += members[0]["seconds"]
    medians = {name: statistics.median(each) for name, each in seconds.items()}
    cpu = [round(statistics.median(each["cpu"]), 3) for each in members]
    place = {
        "table": "time of a round without training, relative to bare TLS sockets",
        "column": "measured",
        "unit": "x",
        "at_least": False,
    }
    row = f"{megabytes} MB to two clients and back, Quorate"
    figure(row, medians["ours"] / medians["bare"], 1.8, row=row, cpu_seconds=cpu, **medians, **place)
    for name, row in (("grpc", "gRPC alone"), ("checked", "TLS sockets with checksums and durable files")):
        figure(f"{row}, over bare TLS sockets", medians[name] / medians["bare"], row=row, **place)
    record_memory("2 clients", members, idle, megabytes, 2.2)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--megabytes", type=int, help="of the model")
    parser.add_argument("--only", nargs="*", choices=["time", "training", "eight", *VARIANTS])
    parser.add_argument("--member", nargs=3, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.member:
        run_member(Path(given.member[0]), given.member[1], int(given.member[2]))
        return
    megabytes, parts = given.megabytes or (50 if given.quick else 500), given.only or ["time", "training", "eight"]
    idle = run_federation(1, 2, 2, trains=True)
    if "time" in parts:
        measure_time(megabytes, 1 if given.quick else 2, idle)
    if "training" in parts:
        record_memory("2 clients that train", run_federation(megabytes, 2, 2, trains=True), idle, megabytes, 2.2)
    if "eight" in parts:
        record_memory("8 clients", run_federation(megabytes, 8, 2), idle, megabytes, 2.2)
    for name in (each for each in VARIANTS if each in parts):
        for clients in (3, 6):
            members = run_federation(megabytes, clients, 2, more=VARIANTS[name])
            record_memory(f"{clients} clients, {name}", members, idle, megabytes)


if __name__ == "__main__":
    run(main)
