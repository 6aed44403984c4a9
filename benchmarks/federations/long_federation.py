"""Growth of a federation server's memory and files over 1,000 rounds.

A server in a process of its own, and 100 clients in another one, with a connection each, train a small model over gRPC
with mutual TLS; a fifth of them is selected for each round. The memory of the server after the first tenth of the
rounds is compared with that at the end, the slowest rounds with the median one, and the growth of the files in the
first half with that in the second.

Reading: a ratio of 1 means no growth.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import multiprocessing
import os
import tempfile
import time
from pathlib import Path

os.environ.setdefault("OMP_NUM_THREADS", "1")  # before torch is imported: processes are forked

import numpy as np

from benchmarks.federations.random_events import free_port
from benchmarks.support.figures import figure, run
from quorate.network.identity import provisioning
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from quorate.runs.federation import client, server
from quorate.runs.federation.operators import Ports
from quorate.runs.recipe.recipe import Recipe, parse

RECIPE = """
workers = {clients}
[task]
name = "digits"
hidden = 8
[program]
name = "federated"
rounds = {rounds}
cohort = {cohort}
batch = "full"
[optimizer]
name = "sgd"
lr = 0.05
[comparison]
clients = 0
[record]
evaluate = 0
metrics = 1
"""
fork = multiprocessing.get_context("fork")


def join(recipe: Recipe, bundles: list[Path], folder: Path) -> None:
    """Run all clients in this process, on one copy of the data."""

    async def main() -> None:
        training = client.partitioned_training(recipe, None, len(bundles))
        await asyncio.gather(
            *(
                client.run_with_task(
                    ClientIdentity.load(bundle), recipe, folder / bundle.stem, training, number, log=lambda text: None
                )
                for number, bundle in enumerate(bundles)
            )
        )

    asyncio.run(main())


def memory(process: int) -> int:
    """Return the bytes of a process that are its own."""
    text = Path(f"/proc/{process}/smaps_rollup").read_text()
    return sum(int(line.split()[1]) * 1024 for line in text.splitlines() if line.startswith("Private"))


def size(folder: Path) -> int:
    """Return the bytes of all files in a folder."""
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())


def main() -> None:
    """Train, and look at the server after each hundredth of the rounds."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="100 rounds with 20 clients")
    options = parser.parse_args()
    rounds, clients = (100, 20) if options.quick else (1000, 100)
    folder = Path(tempfile.mkdtemp(prefix="long-federation-"))
    identities, where = folder / "federation", folder / "run"
    ports = [free_port() for _ in range(2)]
    provisioning.init(identities, port=ports[0], control_port=ports[1])
    bundles = [
        provisioning.invite(identities, f"c{number}", folder / f"c{number}.json").bundle for number in range(clients)
    ]
    recipe = parse(RECIPE.format(clients=clients, rounds=rounds, cohort=clients // 5), "long", folder)
    arguments = (
        recipe,
        ServerIdentity.load(identities),
        where,
        None,
        Ports(f"127.0.0.1:{ports[0]}"),
        None,
        lambda text: None,
    )
    serving = fork.Process(target=server.serve, args=arguments)
    serving.start()
    joining = fork.Process(target=join, args=(recipe, bundles, folder))
    joining.start()
    seen = dict[int, tuple[int, int]]()  # by round: the server's memory, and the size of its files
    while serving.is_alive():
        path = where / "metrics.jsonl"
        done = path.read_text().count("\n") if path.exists() else 0
        if done < rounds and done // (rounds // 100) > len(seen):
            seen[done] = memory(int(serving.pid or 0)), size(where)
        time.sleep(0.05)
    joining.join()
    clock = np.array([json.loads(line)["clock_seconds"] for line in (where / "metrics.jsonl").read_text().splitlines()])
    seconds = np.diff(clock[:rounds])
    after = {done: each for done, each in seen.items() if done >= rounds // 10}
    (first, (before, _)), (last, (end, _)) = next(iter(after.items())), list(after.items())[-1]
    middle = min(after, key=lambda done: abs(done - (first + last) // 2))
    growth = [(after[b][1] - after[a][1]) / (b - a) for a, b in ((first, middle), (middle, last))]
    table = f"{rounds:,} rounds with {clients} clients"
    figure(
        "server memory at the end / after the first tenth of the rounds",
        end / before,
        1.05,
        at_least=False,
        megabytes=end >> 20,
        table=table,
        row="server memory at the end / after the first tenth of the rounds",
    )
    median, slow = float(np.median(seconds)), float(np.quantile(seconds, 0.99))
    figure(
        "p99 of a round, of the median",
        slow / median,
        2.0,
        at_least=False,
        median_ms=round(1000 * median, 1),
        rounds=len(clock),
    )
    figure(
        "bytes written in the second half / in the first half",
        growth[1] / growth[0],
        1.1,
        at_least=False,
        bytes_per_round=round(growth[1]),
        table=table,
        row="bytes written in the second half / in the first half",
    )


if __name__ == "__main__":
    run(main)
