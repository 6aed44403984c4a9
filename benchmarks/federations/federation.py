"""Round time and fault tolerance of a real federation over gRPC.

Server and clients are processes with mutual TLS. `round`: 1 MB to each of two clients and back, on loopback; `slow`:
the same where the server's link has 100 Mbit/s in each direction. `many`: 200 clients on one server.
Their clients reply with a multiple of what they receive, without any training.
`large_rounds.py` measures large models.

`mnist`: 50 rounds with 5 clients in a shaped network with unequal links; the parameters must equal the simulator's.
Then again, while the server is killed three times, one client is killed and returns, and another one joins late.

`--quick` has fewer rounds of `round`, `slow` and `mnist`, and no failures.

Reading: Server and clients are real processes with mutual TLS, on loopback or an emulated link. The first three rows
time a round without training, so they show the cost of the protocol alone.

In the other rows, five clients train on MNIST, and each has only two digits. In the run with failures, the server is
killed three times, one client is killed and returns, and another joins late.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import multiprocessing
import random
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

from benchmarks.federations.federation_processes import address, start, stop, within
from benchmarks.support import network
from benchmarks.support.figures import data_folder, figure, quartiles, run
from benchmarks.support.paths import python_command
from quorate.core.prng import Rand
from quorate.core.release_rules import ReleaseRules
from quorate.core.settings import FederationSettings
from quorate.engines import NullRecorder
from quorate.engines.grpc.client import FederationClient
from quorate.engines.grpc.client_runtime import ClientRuntime
from quorate.engines.grpc.server import FederationServer
from quorate.engines.grpc.server_storage import ServerStore
from quorate.engines.grpc.servicer import grpc_server
from quorate.engines.grpc.sessions import SessionRules
from quorate.engines.trace import Trace
from quorate.exchange.exchange import Exchange
from quorate.federated import InMemoryReply
from quorate.federated.round_log import RoundLog
from quorate.network.identity import provisioning
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from quorate.programs.federated import federated
from quorate.tasks import Data, Task
from quorate.tasks.partitions.iid import iid
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

HERE = Path(__file__).parent
PLACE = {"table": "federation", "column": "measured"}
SETTINGS = FederationSettings(reconnect_most=1.0)
NUMBERS = {"samples": 100.0, "steps": 1.0, "loss": 1.0}


def training_of(d: int) -> Training:
    data = Data(torch.zeros(1, 1), torch.zeros(1, 1))
    task = Task(lambda: nn.Linear(1, d, bias=False), nn.functional.mse_loss, data, data)
    return Training(task, iid, 1, Rand(0))


class Stamps(NullRecorder):
    """Takes the time of each round."""

    def __init__(self) -> None:
        self.times = [time.perf_counter()]

    def commit(self, *_: Any) -> None:
        self.times.append(time.perf_counter())


def anonymous() -> int:
    """Return the bytes of this process's memory that are no file's."""
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith("RssAnon"):
            return 1024 * int(line.split()[1])
    return 0


@contextmanager
def watched(peak: list[int]) -> Any:
    over = threading.Event()

    def watch() -> None:
        while not over.wait(0.005):
            peak[0] = max(peak[0], anonymous())

    thread = threading.Thread(target=watch)
    thread.start()
    yield
    over.set()
    thread.join()


def serve(folder: Path, address: str, size: int, d: int, rounds: int, out: Any) -> None:
    """Be a server of such clients; send (seconds of each round, bytes held before, the most held)."""

    async def main() -> tuple[list[float], int, int]:
        training, stamps = training_of(d), Stamps()
        optimizer = Optimizer("sgd", {"lr": 0.1})
        program = partial(federated, optimizer=optimizer, rounds=rounds, cohort=size, gathering=100.0)
        limits = {"update": (training.initial(),)}
        with closing(ServerStore(folder / "run" / "federation")) as store:
            rules = SessionRules(store.run, ReleaseRules(), lambda kind: limits, SETTINGS, print)
            trace, record = Trace(size + 1), RoundLog(folder / "run")
            server = FederationServer(
                store, rules, size, recorder=stamps, trace=trace, round_log=record, facts=dict, rounds=rounds
            )
            before = anonymous()
            peak = [before]
            async with grpc_server(server.sessions, ServerIdentity.load(folder / "identities"), rules, address):
                with watched(peak):
                    await server.run(lambda each: program(each, training, Exchange()))
                await server.end_run({})
            times = [b - a for a, b in zip(stamps.times, stamps.times[1:], strict=False)]
            return times, before, peak[0]

    torch.set_num_threads(1)
    out.send(asyncio.run(main()))


def join(folder: Path, address: str, numbers: list[int], d: int) -> None:
    """Be some clients, in one process, that reply with a multiple of what they were sent."""

    def answer(number: int) -> Any:
        return lambda memory, request: (
            memory,
            InMemoryReply(
                number, request.round, {"update": (request.tensors["parameters"][0] * -0.01 * (number + 1),)}, NUMBERS
            ),
        )

    async def main() -> None:
        limits = {"parameters": (torch.empty(d, device="meta"),)}
        clients = []
        for number in numbers:
            identity = replace(ClientIdentity.load(folder / f"c{number}.json"), addresses=(address,))
            part = ClientRuntime(answer(number), lambda kind: limits, ReleaseRules(), {"samples": NUMBERS["samples"]})
            clients.append(FederationClient(identity, part, folder / f"home-{number}", SETTINGS, lambda text: None))
        await asyncio.gather(*(client.run(100) for client in clients))

    torch.set_num_threads(1)
    asyncio.run(main())


def identities(folder: Path, size: int, host: str = "127.0.0.1") -> None:
    provisioning.init(folder / "identities", hosts=[f"{host}:9092"])
    for number in range(size):
        provisioning.invite(folder / "identities", f"c{number}", folder / f"c{number}.json")


def free_port() -> int:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        return int(free.getsockname()[1])


def echoed(size: int, processes: int, d: int, rounds: int) -> tuple[list[float], int, int]:
    """Run rounds on loopback; return seconds of each but the first, and the server's memory before and at most."""
    context = multiprocessing.get_context("spawn")
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        identities(folder, size)
        address = f"127.0.0.1:{free_port()}"
        here, there = context.Pipe()
        server = context.Process(target=serve, args=(folder, address, size, d, rounds, there))
        groups = [list(range(start, size, processes)) for start in range(processes)]
        clients = [context.Process(target=join, args=(folder, address, group, d)) for group in groups]
        for each in (server, *clients):
            each.start()
        try:
            if not here.poll(300):
                raise SystemExit("the server has not finished in 300 seconds")
            times, before, peak = here.recv()
            for each in (server, *clients):
                each.join(20)
        finally:
            for each in (server, *clients):
                each.kill()
    return times[1:], before, peak


def measure_round(quick: bool) -> None:
    times, _, _ = echoed(2, 2, 1 << 18, 12 if quick else 60)
    low, middle, high = quartiles([1e3 * each for each in times])
    row = "1 MB to two clients and back"
    figure(f"{row}: a round", middle, 50, at_least=False, unit="ms", row=row, quartiles=[low, high], **PLACE)


def measure_slow(quick: bool, netlab: str) -> None:
    """Measure 1 MB each way between two clients and a server whose link has 100 Mbit/s in each direction."""
    d, rounds, size = 1 << 18, 8 if quick else 25, 2
    subprocess.run([netlab, "up", str(size + 1), "--lab", "slow", "--rate", "100mbit", "--delay", "1ms"], check=True)
    try:
        with tempfile.TemporaryDirectory() as name:
            folder, host = Path(name), address(netlab, "slow")
            identities(folder, size, host)

            def inside(place: int, *words: object) -> subprocess.Popen[bytes]:
                command = [*within(netlab, "slow", place), *python_command(__file__), "--echo"]
                return subprocess.Popen([*command, *map(str, words)])

            server = inside(0, "serve", folder, f"{host}:9092", size, d, rounds)
            clients = [inside(number + 1, "join", folder, f"{host}:9092", number, d) for number in range(size)]
            try:
                server.wait(300)
                times = json.loads((folder / "times.json").read_text())[1:]
            finally:
                for each in (server, *clients):
                    each.kill()
    finally:
        subprocess.run([netlab, "down", "--kill", "--lab", "slow"], check=True)
    least = 2 * size * 4 * d / (100e6 / 8)  # the server's link carries all, down and then up
    seconds = statistics.median(times)
    row = "round of 1 MB and two clients at 100 Mbit/s / pure transfer time"
    figure(row, seconds / least, 1.3, at_least=False, unit="x", row=row, seconds=seconds, **PLACE)


def echo(kind: str, folder: str, address: str, number: str, d: str, rounds: str = "0") -> None:
    """Be the server or a client of `slow`."""
    if kind == "join":
        join(Path(folder), address, [int(number)], int(d))
        return

    class Out:
        def send(self, told: tuple[list[float], int, int]) -> None:
            (Path(folder) / "times.json").write_text(json.dumps(told[0]))

    serve(Path(folder), address, int(number), int(d), int(rounds), Out())


def measure_many(quick: bool) -> None:
    size = 50 if quick else 200
    times, before, peak = echoed(size, 1, 2_500, 6)
    median = statistics.median(times)
    row = f"10 kB to {size} clients and back"
    figure(f"{row}: a round", median, unit="s", row=row, mebibytes=(peak - before) / 2**20, **PLACE)


def measure_mnist(quick: bool, data: Path, netlab: str | None) -> None:
    """Train on MNIST without and with failures, and compare with the simulator."""
    rounds, chance = (8 if quick else 50), random.Random(0)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        recipe = folder / "recipe.toml"
        recipe.write_text((HERE / "federation_mnist.toml").read_text().replace("rounds = 50", f"rounds = {rounds}"))
        command = [sys.executable, "-m", "quorate", "run", str(recipe), "--simulate", "5", "--out", str(folder / "sim")]
        done = subprocess.run([*command, "--data", str(data), "--json"], capture_output=True, check=True, text=True)
        simulated = json.loads(done.stdout.splitlines()[-1])
        for failures in (False,) if quick else (False, True):
            where = folder / f"run-{failures}"
            try:
                result = start(folder, recipe, where, data, netlab, chance, rounds if failures else 0)
            finally:
                stop(netlab)
            lines = [json.loads(line) for line in (where / "rounds.jsonl").read_text().splitlines()]
            accepted = [client for line in lines for client in line["accepted"]]
            row = f"MNIST, {rounds} rounds{' with failures' if failures else ''}: accuracy"
            figure(row, 100 * result["accuracy"], unit="%", row=row, replies=len(accepted), **PLACE)
            twice = sum(len(line["accepted"]) - len(set(line["accepted"])) for line in lines)
            figure(f"{row.partition(':')[0]}: replies counted twice", twice, 0, at_least=False)
            if not failures:
                same = result["parameters_sha256"] == simulated["parameters_sha256"]
                row, text = "final parameters, compared with the simulator's", "equal" if same else "different"
                figure(row, int(same), 1, text=text, row=row, **PLACE)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--only", nargs="*", choices=["round", "slow", "many", "mnist"])
    parser.add_argument("--netlab", default=network.command(), help="command that lays out shaped networks; needs root")
    parser.add_argument("--data", type=Path, default=data_folder(), help="folder of data sets")
    parser.add_argument("--echo", nargs="*", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.echo:
        echo(*given.echo)
        return
    parts = given.only or (["round", "slow", "mnist"] if given.quick else ["round", "slow", "many", "mnist"])
    if "round" in parts:
        measure_round(given.quick)
    if "slow" in parts and given.netlab:
        measure_slow(given.quick, given.netlab)
    elif "slow" in parts:
        print("left out: slow (a shaped network needs Linux and root)", flush=True)
    if "many" in parts:
        measure_many(given.quick)
    if "mnist" in parts and given.data:
        measure_mnist(given.quick, given.data, None if given.quick else given.netlab)
    elif "mnist" in parts:
        print("left out: mnist (MNIST is needed: --data FOLDER)", flush=True)


if __name__ == "__main__":
    run(main)
