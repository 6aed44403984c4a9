"""Exactness of secure aggregation when clients drop out.

A federation of 100 clients on digits, of which 0, 10 or 30 % fail at one stage of the protocol: keys, shares, upload,
list of survivors or sum. Its parameters are compared with those of the same federation without masks, which loses the
same clients. `--engine grpc` connects clients over TLS on loopback, many in a process. `--quick` has 20 clients, and
one loss before and one after the upload.

Reading: Rows are engines, columns Quorate's two protocols: clients share masks with a few key holders, or with
neighbours, which takes more stages. An exact sum is bitwise equal to the sum of the plain fixed-point updates. In each
scenario, up to 30 % of 100 clients fail at one stage of the protocol.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from benchmarks.support.figures import figure, run
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import Recipe, resolve

HERE = Path(__file__).parent
STAGES = {"key_holders": ("upload", "survivors", "sum"), "pairwise": ("keys", "shares", "upload", "survivors", "sum")}
ENGINES = {"simulator": "simulator", "grpc": "gRPC"}


def recipe(clients: int, rounds: int, protocol: dict[str, Any]) -> Recipe:
    """Return a federation in which all clients take part in each round."""
    protocol = {"name": "lossy_protocol.py:Lossy", **protocol}
    whole = {
        "workers": clients,
        "task": {"name": "digits", "hidden": 16},
        "program": {
            "name": "federated",
            "rounds": rounds,
            "cohort": clients,
            "quorum": clients // 2,
            "batch": 10,
            "gathering": 300.0,
            "patience": 300.0,
        },
        "optimizer": {"name": "sgd", "lr": 0.1},
        "privacy": {"secure_aggregation": protocol},
        "comparison": {"clients": 0},
        "simulator": {"batching": "exact"},
        "federation": {"answer": 600.0, "reconnect_most": 1.0},
    }
    return resolve(whole, "drop_outs", HERE)


def join(chosen: tuple[int, int, dict[str, Any]], folder: Path, numbers: range, port: int) -> None:
    """Be some clients of a federation."""
    from quorate.network.identity.credentials import ClientIdentity
    from quorate.runs.federation.client import run_client

    made = recipe(*chosen)

    async def main() -> None:
        identities = [ClientIdentity.load(folder / f"c{number}.json") for number in numbers]
        clients = [
            run_client(
                replace(identity, addresses=(f"127.0.0.1:{port}",)),
                made,
                folder / f"home-{identity.number}",
                part=(identity.number, made.workers),
                give_up=60,
                log=lambda text: None,
            )
            for identity in identities
        ]
        await asyncio.gather(*clients, return_exceptions=True)

    asyncio.run(main())


def federation(chosen: tuple[int, int, dict[str, Any]], folder: Path) -> dict[str, Any]:
    """Run a federation over gRPC, with two processes of clients."""
    from quorate.network.identity import provisioning
    from quorate.network.identity.credentials import ServerIdentity
    from quorate.runs.federation.server import run_server

    provisioning.init(folder / "net", hosts=["127.0.0.1:9"], port=9)
    for number in range(chosen[0]):
        provisioning.invite(folder / "net", f"c{number}", folder / f"c{number}.json")
    processes = []
    context = multiprocessing.get_context("spawn")

    def listening(port: int) -> None:
        half = chosen[0] // 2
        for numbers in (range(half), range(half, chosen[0])):
            processes.append(context.Process(target=join, args=(chosen, folder, numbers, port), daemon=True))
            processes[-1].start()

    serving = run_server(
        folder / "run",
        recipe(*chosen),
        ServerIdentity.load(folder / "net"),
        "127.0.0.1:0",
        log=lambda text: None,
        on_listening=listening,
    )
    result = asyncio.run(serving)
    for process in processes:
        process.join(20)
    return result


def cases(protocol: str, quick: bool) -> list[tuple[float, str]]:
    """Return which share of the clients is lost, and at which stage."""
    if quick:
        return [(0.3, "upload"), (0.3, "sum")]
    return [(0.0, "upload"), *((share, stage) for share in (0.1, 0.3) for stage in STAGES[protocol])]


def is_exact(engine: str, clients: int, rounds: int, protocol: str, share: float, stage: str) -> bool:
    """Return whether a federation ends with the parameters of one without masks that loses the same clients."""
    hashes = set()
    # Those who are lost before the upload are missing in the sum, those who are lost later are not.
    early = stage in ("keys", "shares", "upload")
    for name, at in ((protocol, stage), ("plain", "upload" if early else "never")):
        chosen = (clients, rounds, {"inner": name, "share": share, "stage": at})
        with tempfile.TemporaryDirectory() as folder:
            if engine == "grpc" and name != "plain":
                result = federation(chosen, Path(folder))
            else:
                result = runs.simulate(recipe(*chosen), clients, Path(folder, "run"))
        hashes.add(result["parameters_sha256"])
    return len(hashes) == 1


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clients", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--engine", choices=list(ENGINES), nargs="+", default=["simulator"])
    parser.add_argument("--protocol", choices=list(STAGES), action="append")
    parser.add_argument("--quick", action="store_true", help="20 clients, few cases")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    clients = 20 if arguments.quick else arguments.clients
    for engine in arguments.engine:
        for protocol in arguments.protocol or STAGES:
            found = []
            for share, stage in cases(protocol, arguments.quick):
                began = time.perf_counter()
                found.append(is_exact(engine, clients, arguments.rounds, protocol, share, stage))
                name = f"{engine}, {protocol}, {share:.0%} lost at {stage}: exact"
                figure(name, float(found[-1]), 1.0, seconds=round(time.perf_counter() - began, 1))
            figure(
                f"{engine}, {protocol}: share of exact sums",
                sum(found) / len(found),
                1.0,
                table="scenarios with an exact sum",
                row=ENGINES[engine],
                column=f"`{protocol}`",
                text=f"{sum(found)} of {len(found)}",
            )


if __name__ == "__main__":
    run(main)
