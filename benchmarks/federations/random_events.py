"""Does a federation with secure aggregation survive whatever happens to its members?

A server and five clients, real processes on loopback, train a small model while random events happen, at most one in a
round: a client is killed and started again, frozen and thawed, or has lost its folder; its certificate is renewed; a
newcomer takes the place of a revoked client; the server is killed and resumed. Then the run has to be finished, each
accepted update must count once, nobody may have waited longer than the settings promise, and the newest model could
always be exported.

`--slack` are the seconds that computing may take in a round besides; a busy machine needs more.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import random
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")  # before torch is imported: processes are forked

from benchmarks.support.figures import figure, run
from quorate.core.doubts import accepting
from quorate.network.identity import provisioning
from quorate.network.identity.credentials import ServerIdentity
from quorate.runs import final_model, run_folder
from quorate.runs.federation import client, server
from quorate.runs.federation.operators import Ports
from quorate.runs.recipe.recipe import load

CLIENTS, KEEPALIVE, ABSENCE, GRACE = 5, 0.5, 0.5, 3.0
EVENTS = ("killed", "frozen", "lost", "renewed", "newcomer", "server")
RECIPE = """
workers = {workers}
[task]
name = "digits"
hidden = 8
[program]
name = "federated"
rounds = {rounds}
cohort = 5
gathering = 5
patience = 120
[optimizer]
name = "sgd"
lr = 0.05
[privacy]
secure_aggregation = {protocol}
[comparison]
clients = 0
[record]
evaluate = 0
metrics = 1
[federation]
keepalive = {keepalive}
absence = {absence}
reconnect_grace = {grace}
reconnect_most = 0.5
"""
fork = multiprocessing.get_context("fork")


def start(function: Callable[..., object], log: Path, *arguments: Any, **more: Any) -> Any:
    """Call a function in a process of its own, whose output is appended to a file."""

    def call() -> None:
        os.setsid()
        with log.open("a") as file:
            os.dup2(file.fileno(), 1)
            os.dup2(file.fileno(), 2)
        function(*arguments, **more)

    process = fork.Process(target=call)
    process.start()
    return process


def end(process: Any) -> None:
    """Kill a process, frozen or not."""
    process.kill()
    process.join()


class Member:
    """A client: its certificate, its folder, and its process."""

    def __init__(self, world: World, name: str) -> None:
        self.world, self.name, self.homes = world, name, 1
        invited = provisioning.invite(world.identities, name, world.folder / f"{name}.json")
        self.bundle, self.number = invited.bundle, invited.number
        self.home = world.folder / f"{name}-home-1"
        self.start()

    def start(self) -> None:
        """Start the client's process."""
        log, part = self.world.folder / f"{self.name}.log", (self.number % CLIENTS, CLIENTS)
        self.process = start(client.join, log, self.bundle, self.world.recipe, None, part, self.home)

    def killed(self) -> None:
        """Lose the process."""
        end(self.process)
        self.world.sleep(ABSENCE)
        self.start()

    def frozen(self) -> None:
        """Lose time."""
        os.kill(self.process.pid, signal.SIGSTOP)
        self.world.sleep(2 * (2 * KEEPALIVE + ABSENCE))
        os.kill(self.process.pid, signal.SIGCONT)

    def lost(self) -> None:
        """Lose the folder; sometimes, an old one is found again."""
        end(self.process)
        self.homes += 1
        number = self.homes if self.world.chance.random() < 0.7 else self.world.chance.randrange(1, self.homes)
        self.home = self.world.folder / f"{self.name}-home-{number}"
        self.start()

    def renewed(self) -> None:
        """Get a new certificate, in a file of another name, and so another folder."""
        self.homes += 1
        again = self.world.folder / f"{self.name}-{self.homes}.json"
        self.bundle = provisioning.invite(self.world.identities, self.name, again, renew=True).bundle
        self.lost()


class World:
    """A federation, and what happens to it."""

    def __init__(self, folder: Path, events: int, protocol: str, chance: random.Random) -> None:
        self.folder, self.chance, self.events = folder, chance, events
        self.identities, self.run = folder / "federation", folder / "run"
        ports = [free_port() for _ in range(2)]
        provisioning.init(self.identities, port=ports[0], control_port=ports[1])
        recipe, settings = folder / "recipe.toml", {"keepalive": KEEPALIVE, "absence": ABSENCE, "grace": GRACE}
        recipe.write_text(
            RECIPE.format(workers=2 * CLIENTS + events // 2, rounds=events + events // 2, protocol=protocol, **settings)
        )
        self.recipe, self.ports = load(recipe), Ports(f"127.0.0.1:{ports[0]}")
        self.start()
        self.members = [Member(self, f"c{number}") for number in range(CLIENTS)]
        self.waits, self.late = list[tuple[float, str]](), 0
        self.next, self.idle = 1, 0.0

    def start(self) -> None:
        """Start the server, or resume it."""
        identity = ServerIdentity.load(self.identities)
        self.server = start(server.serve, self.folder / "server.log", self.recipe, identity, self.run, None, self.ports)

    def sleep(self, most: float) -> None:
        """Wait for a random time, and note how much of it has passed since the next round was complete."""
        until = time.monotonic() + self.chance.uniform(0, most)
        self.reached(self.next, until - time.monotonic())
        self.idle = max(0.0, until - time.monotonic())
        time.sleep(self.idle)

    def rounds(self) -> list[dict[str, Any]]:
        """Return the rounds that are complete."""
        path = self.run / "rounds.jsonl"
        text = path.read_text() if path.exists() else ""
        return [json.loads(line) for line in text.splitlines(keepends=True) if line.endswith("\n")]

    def reached(self, round: int, seconds: float) -> bool:
        """Wait until a round is complete; False if the server ends, or after so many seconds."""
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            if len(self.rounds()) >= round:
                return True
            if not self.server.is_alive():
                return len(self.rounds()) >= round
            time.sleep(0.02)
        return False

    def happen(self, event: str) -> None:
        """Let something happen."""
        if event == "server":
            end(self.server)
            self.start()
        elif event == "newcomer":
            gone = self.members.pop(self.chance.randrange(CLIENTS))
            self.members.append(Member(self, f"c{gone.number + 1}-{len(self.waits)}"))
            provisioning.revoke(self.identities, gone.name)
            gone.process.join(60)
            end(gone.process)
        else:
            getattr(self.chance.choice(self.members), event)()

    def suffer(self, number: int, slack: float) -> bool:
        """Let a random event happen, and wait for the next round; False if there is none.

        Args:
            slack: seconds that computing may take.
        """
        event, began = self.chance.choice(EVENTS), time.monotonic()
        self.next, self.idle = len(self.rounds()) + 1, 0.0
        self.happen(event)
        promised = GRACE if event == "server" else 2 * KEEPALIVE + ABSENCE
        reached = self.reached(self.next, 10 * (promised + slack))
        self.waits.append((time.monotonic() - began - self.idle, event))
        self.late += self.waits[-1][0] > promised + slack
        print(f"{number} {event}: {self.waits[-1][0]:.1f} s, round {len(self.rounds())}", file=sys.stderr)
        return reached

    def exports(self) -> bool:
        """Return whether the newest model can be exported."""
        process = start(export, self.folder / "export.log", self.run, self.folder / "model.safetensors")
        process.join()
        return bool(process.exitcode == 0)

    def close(self) -> None:
        """End all processes."""
        for process in (self.server, *(each.process for each in self.members)):
            with suppress(ProcessLookupError):
                end(process)


def export(folder: Path, where: Path) -> None:
    """Write the newest model of a run."""
    with accepting(["unfinished"]):
        final_model.to_safetensors(final_model.load(folder), where)


def free_port() -> int:
    """Return a port of loopback that nobody uses."""
    with socket.socket() as found:
        found.bind(("127.0.0.1", 0))
        return int(found.getsockname()[1])


def counted_twice(world: World) -> int:
    """Return how many updates were accepted twice, and how many clients' contributions are not the sum of theirs."""
    from quorate.engines.grpc.server_storage import newest_commit

    commit = newest_commit(world.run / "federation")
    assert commit is not None
    rounds, shards = world.rounds(), client.partitioned_training(world.recipe, None, CLIENTS).shards
    wrong = sum(len(line["accepted"]) - len(set(line["accepted"])) for line in rounds)
    for number, samples in commit.facts[0]["samples"].items():
        times = sum(int(number) in line["accepted"] for line in rounds)
        wrong += round(samples / len(shards[int(number) % CLIENTS])) != times
    return wrong


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="20 events")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--events", type=int)
    parser.add_argument("--protocol", default="key_holders", choices=("key_holders", "pairwise"))
    parser.add_argument("--slack", type=float, default=10.0)
    options = parser.parse_args()
    events, folder = options.events or (20 if options.quick else 200), Path(tempfile.mkdtemp(prefix="events-"))
    world = World(folder, events, f'"{options.protocol}"', random.Random(options.seed))
    print(f"logs: {folder}", file=sys.stderr)
    done = missing = 0
    try:
        world.reached(1, 120)
        while done < events and world.suffer(done, options.slack):
            done += 1
            missing += done % 20 == 0 and not world.exports()
        world.server.join(120 + events)
        missing += not world.exports()
        finished = run_folder.read(world.run)["status"] == "finished"
    finally:
        world.close()
    figure("events", done, events)
    figure("the run is finished", finished, 1)
    figure("updates that count more or less than once", counted_twice(world), 0, at_least=False)
    figure("rounds that waited longer than the settings say", world.late, 0, at_least=False)
    figure("times that no model could be exported", missing, 0, at_least=False)
    figure("longest wait", max(world.waits)[0], unit="s", event=max(world.waits)[1])


if __name__ == "__main__":
    run(main)
