"""Training with volunteers that join and leave, two of which forge gradients.

A server and twelve volunteers are processes in network namespaces: links of 20 Mbit/s up and 100 Mbit/s down, and worse
ones; a third accept no inbound connections. Every 20 seconds one is killed, or a new one joins. Two forge their
gradients, one of them after honest replies. They train a small GPT on Shakespeare's plays with large batches and LAMB.

The steady cluster has the same batch, optimizer and seed, and is simulated. The question is how many samples volunteers
need for its final loss, so they take 1.3 times its steps. The network is laid out by `--netlab`; needs root.

With `--hivemind PYTHON`, an interpreter that has hivemind, as many of its peers then train the same model in the same
network for the same time, and come and go alike; none of them forges.

Reading: Twelve volunteers train a small GPT over emulated uplinks of 5 or 20 Mbit/s. Every 20 seconds, one is killed or
a new one joins. In Quorate's run, two of them also forge gradients. hivemind's peers come and go alike, but none
forges.

The stable cluster is simulated. It has the same batch and optimizer, but no failures and no forgers.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import tomli_w
import torch

import quorate
from benchmarks.support import network
from benchmarks.support.figures import data_folder, figure, run, skip
from benchmarks.support.paths import PEERS, ROOT, python_command
from quorate.runs import run_folder

HERE = Path(__file__).resolve().parent
LAB = ["--lab", "volunteers"]
JOINING = re.compile(r"quorate volunteer join (\S+)")
CONTRIBUTED = re.compile(r"([\d,]+) samples, computing (\d+)% of the time")
TABLE = "twelve volunteers"
MOST = 1.3  # times the steps of the steady cluster


@dataclass
class Volunteer:
    """A volunteer's process.

    Args:
        rank: of its network namespace.
        log: what it prints.
        began: when its command was typed.
        honest: number of honest replies of a forger; None: it is honest.
    """

    name: str
    rank: int
    log: Path
    process: subprocess.Popen[bytes]
    began: float
    honest: int | None = None
    useful: float | None = None

    def look(self) -> None:
        """Note when its first update was accepted."""
        if self.useful is None and "contributed:" in self.log.read_text():
            self.useful = time.monotonic() - self.began


@dataclass
class Lab:
    """The network, and the processes in it."""

    tool: str
    folder: Path
    size: int
    connections: int = 2
    address: str = ""
    joined: list[Volunteer] = field(default_factory=list)

    def lay_out(self) -> None:
        """Give the server a fast link, two thirds of the volunteers a home connection, and the others a worse one."""
        self.call("up", str(self.size + 1), "--rate", "100mbit", "--delay", "10ms")
        self.call("set", "0", "--rate", "1gbit")
        for rank in range(1, self.size + 1):
            worse = rank % 3 == 0
            if worse:
                self.call("set", str(rank), "--rate", "50mbit", "--delay", "40ms")
            uplink = "5mbit" if worse else "20mbit"
            limit = ["tc", "qdisc", "replace", "dev", "eth0", "root", "tbf", "rate", uplink]
            self.call("run", str(rank), "--", *limit, "burst", "32kb", "latency", "400ms")
            if self.is_closed(rank):
                self.call("set", str(rank), "--closed", "1")

    def call(self, verb: str, *words: str) -> None:
        """Call the tool."""
        at = words.index("--") if "--" in words else len(words)
        subprocess.run([self.tool, verb, *words[:at], *LAB, *words[at:]], check=True, stdout=subprocess.DEVNULL)

    def start(self, rank: int, log: Path, *command: str) -> subprocess.Popen[bytes]:
        """Start a command in a namespace."""
        environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONWARNINGS": "ignore"}
        with log.open("wb") as printed:
            process = subprocess.Popen(
                [self.tool, "run", str(rank), *LAB, "--", *command],
                env=environment, stdout=printed, stderr=subprocess.STDOUT, start_new_session=True,
            )  # fmt: skip
        group = Path(f"/proc/{process.pid}/autogroup")
        if rank == 0 and group.exists():  # the server has a machine of its own: it doesn't wait for volunteers' work
            group.write_text("-15")
        return process

    def join(self, rank: int, honest: int | None = None) -> Volunteer:
        """Let a new volunteer join from a namespace."""
        name = f"{'forger' if honest is not None else 'volunteer'}-{len(self.joined)}"
        log = self.folder / f"{name}.log"
        command = [sys.executable, "-m", "quorate", "volunteer", "join"]
        if honest is not None:
            command = [*python_command(HERE / "forging_volunteer.py"), str(honest)]
        options = ["--name", name, "--home", str(self.folder / name), "--connections", str(self.connections)]
        process = self.start(rank, log, *command, self.address, *options)
        self.joined.append(Volunteer(name, rank, log, process, time.monotonic(), honest))
        return self.joined[-1]

    def is_closed(self, rank: int) -> bool:
        """Return whether a rank accepts no inbound connections."""
        return "netlab" in self.tool and rank % 3 == 1

    def end(self) -> None:
        """End all processes, and remove the network."""
        for each in self.joined:
            if each.process.poll() is None:
                os.killpg(each.process.pid, signal.SIGKILL)
                each.process.wait()
        subprocess.run([self.tool, "down", "--kill", *LAB], check=False)


def recipes(folder: Path, steps: int, batch: int) -> tuple[Path, Path]:
    """Write the recipes of volunteers and of the steady cluster, and return their paths."""
    found = []
    for name, path in (("volunteers", ROOT / "recipes"), ("steady", HERE)):
        tables: dict[str, Any] = tomllib.loads((path / f"{name}.toml").read_text())
        own = steps if name == "steady" else round(MOST * steps)
        tables["program"] |= {"steps": own, "batch": batch // (tables["workers"] if name == "steady" else 1)}
        if name == "volunteers":
            tables["workers"] = 100
        warm_up = max(1, own // 10)
        tables["learning_rate"][0]["steps"] = tables["learning_rate"][1]["start"] = warm_up
        tables["learning_rate"][1]["steps"] = own
        tables["record"] = {"evaluate": max(1, own // 5), "checkpoint": own}
        found.append(folder / f"{name}.toml")
        found[-1].write_text(tomli_w.dumps(tables))
    return found[0], found[1]


def train(lab: Lab, recipe: Path, every: float) -> Path:
    """Run the server to its end while volunteers come and go; return its folder."""
    out, log = lab.folder / "run", lab.folder / "server.log"
    host = "10.77.0.1" if "netlab" in lab.tool else "10.78.0.1"
    serve = [sys.executable, "-m", "quorate", "volunteer", "serve", str(recipe), "--host", host, "--out", str(out)]
    server = lab.start(0, log, *serve)
    while (found := JOINING.search(log.read_text())) is None:
        if server.poll() is not None:
            raise RuntimeError(log.read_text())
        time.sleep(0.2)
    lab.address = found[1]
    forgers = {1: 0, 2: 5}
    for rank in range(1, lab.size + 1):
        lab.join(rank, forgers.get(rank))
    come_and_go(lab.joined, lab.join, every, lambda: server.poll() is None)
    for each in lab.joined:
        with suppress(subprocess.TimeoutExpired):  # one that has just joined tries to reach the server for a while
            each.process.wait(15)
    if server.returncode:
        raise RuntimeError(log.read_text())
    return out


def come_and_go(
    joined: list[Volunteer], join: Callable[[int], object], every: float, going_on: Callable[[], bool]
) -> None:
    """Kill a volunteer, and let a new one join, in turn, until the training ends."""
    changes, due, away = itertools.cycle(("leave", "join")), time.monotonic() + every, list[int]()
    while going_on():
        time.sleep(0.5)
        for each in joined:
            each.look()
        if time.monotonic() < due:
            continue
        due += every
        if next(changes) == "join":
            join(away.pop(0))
            continue
        present = [each for each in joined if each.honest is None and each.process.poll() is None]
        os.killpg(present[0].process.pid, signal.SIGKILL)
        away.append(present[0].rank)


def hivemind(lab: Lab, python: str, recipe: Path, seconds: float, every: float) -> tuple[float, float]:
    """Let peers of hivemind train; return the samples of their steps a second, and their share of time computing."""
    packages = next(path for path in sys.path if path.endswith("site-packages"))
    os.environ["QUORATE_PACKAGES"] = packages
    peers, began = list[Volunteer](), time.monotonic()

    def join(rank: int) -> None:
        left = seconds - (time.monotonic() - began)
        log = lab.folder / f"hivemind-{len(peers)}.log"
        closed = ["env", "PEER_CLOSED=1"] if lab.is_closed(rank) else []
        known = [address] if address else []
        command = [*closed, python, str(PEERS / "hivemind_peer.py"), str(recipe), str(left), *known]
        peers.append(Volunteer(log.stem, rank, log, lab.start(rank, log, *command), time.monotonic()))

    address = ""
    join(0)
    while not (found := re.search(r"/ip4[^\"]+", peers[0].log.read_text())):
        time.sleep(0.2)
    address = found[0]
    for rank in range(1, lab.size + 1):
        join(rank)
    peers[0].honest = 0  # the first peer stays, since newcomers ask it for the others
    come_and_go(peers, join, every, lambda: time.monotonic() - began < seconds)
    for each in peers:
        if each.process.poll() is None:
            os.killpg(each.process.pid, signal.SIGKILL)
    reports = [reported(each.log) for each in peers]
    batch, late = (
        tomllib.loads(recipe.read_text())["program"]["batch"],
        [each for each in reports[0] if each["seconds"] > seconds / 2],
    )
    steps, spent = (late[-1][name] - late[0][name] for name in ("steps", "seconds"))
    shares = [lines[-1]["computed"] / lines[-1]["seconds"] for lines in reports if lines]
    return steps * batch / spent, sum(shares) / len(shares)


def reported(log: Path) -> list[dict[str, float]]:
    """Return what a peer of hivemind has reported from time to time."""
    return [json.loads(line) for line in log.read_text().splitlines() if line.startswith('{"seconds"')]


def steps_to(folder: Path, loss: float) -> int | None:
    """Return the first step of an evaluation with at most a loss; None if there is none."""
    lines = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
    return next((line["step"] for line in lines if line.get("test_loss", loss + 1) <= loss), None)


def main() -> None:
    """Train on the steady cluster, and with volunteers."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="5 volunteers and few steps, without a comparison")
    parser.add_argument("--netlab", default=network.command(), help="command that lays out network namespaces")
    parser.add_argument("--volunteers", type=int, default=12)
    parser.add_argument("--steps", type=int, default=100, help="of the steady cluster")
    parser.add_argument("--batch", type=int, default=1024, help="sequences of a step")
    parser.add_argument("--every", type=float, default=20.0, help="seconds between two volunteers who leave or join")
    parser.add_argument("--connections", type=int, default=2, help="of each volunteer")
    parser.add_argument("--hivemind", metavar="PYTHON", help="interpreter that has hivemind")
    parser.add_argument("--no-compare", dest="compare", action="store_false", help="without the steady cluster")
    parser.add_argument("--keep", type=Path, help="folder for logs and runs; default: a temporary one")
    options = parser.parse_args()
    if options.quick:
        options.volunteers, options.steps, options.batch, options.every = 5, 15, 256, 8.0
    data = data_folder()
    if options.netlab is None:
        skip("a shaped network needs root, `ip` and `tc`")
    if data is None:
        skip("the plays of Shakespeare are missing: set QUORATE_DATA")
    os.environ["QUORATE_DATA"] = str(data)
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as temporary:
        folder = options.keep or Path(temporary)
        folder.mkdir(parents=True, exist_ok=True)
        lab = Lab(options.netlab, folder, options.volunteers, options.connections)
        ours, steady = recipes(folder, options.steps, options.batch)
        loss = float("inf")
        if options.compare and not options.quick:
            loss = quorate.run(steady, out=folder / "steady", data=data).loss
        try:
            lab.lay_out()
            run_of_volunteers = train(lab, ours, options.every)
            result = run_folder.read(run_of_volunteers)["result"]
            rate = round(MOST * options.steps) * options.batch / result["clock_seconds"]
            figure("samples per second", rate, table=TABLE, row="samples per second", column="Quorate")
            if options.hivemind:
                theirs, computing = hivemind(lab, options.hivemind, ours, result["clock_seconds"], options.every)
                place = {"table": TABLE, "column": "hivemind 1.1.12"}
                figure("hivemind: samples per second", theirs, row="samples per second", **place)
                waiting = 100 * (1 - computing)
                figure("hivemind: time spent waiting", waiting, unit="%", row="time spent waiting", **place)
        finally:
            lab.end()
        if loss < float("inf"):
            reached = steps_to(run_of_volunteers, loss)
            ratio = None if reached is None else reached / options.steps
            name = "samples for the final loss of the steady cluster, over its own"
            text = "" if reached else f"not reached: {result['loss']:.3f}, not {loss:.3f}"
            figure(
                name,
                ratio,
                MOST,
                at_least=False,
                row="samples needed to reach a stable cluster's loss, relative to that cluster",
                table=TABLE,
                column="Quorate",
                text=text,
                loss=loss,
            )
        most = None if options.quick else 0.1  # short steps are mostly transfers
        report(lab, json.loads((run_of_volunteers / "credits.json").read_text()), most)


def report(lab: Lab, credits: dict[str, Any], most: float | None) -> None:
    """Print how volunteers spent their time, how soon newcomers were useful, and who was excluded.

    Args:
        most: share of time that they may wait; None: any.
    """
    states = {row["name"]: row["state"] for row in credits["volunteers"]}
    found = sum(states.get(each.name) == "excluded" for each in lab.joined if each.honest is not None)
    wrong = sum(states.get(each.name) == "excluded" for each in lab.joined if each.honest is None)
    forgers = sum(each.honest is not None for each in lab.joined)
    rows = {"table": TABLE, "column": "Quorate"}
    figure("forgers found", found, forgers, row="forgers found", text=f"{found} of {forgers}", **rows)
    figure("honest volunteers excluded", wrong, 0, at_least=False, row="honest volunteers excluded", **rows)
    shares = [
        int(each[1]) / 100
        for volunteer in lab.joined
        if volunteer.honest is None
        for each in CONTRIBUTED.findall(volunteer.log.read_text())[-1:]
    ]
    if shares:
        waiting = 1 - sum(shares) / len(shares)
        text = f"{100 * waiting:.0f} %"
        figure("waiting", waiting, most, at_least=False, text=text, row="time spent waiting", **rows)
    useful = [each.useful for each in lab.joined[lab.size :] if each.useful is not None]
    if useful:
        name = "seconds from typing the command to the first accepted update, longest"
        figure(
            name,
            max(useful),
            30.0,
            at_least=False,
            unit="s",
            row="time until a new volunteer's first update is accepted",
            newcomers=len(useful),
            **rows,
        )


if __name__ == "__main__":
    run(main)
