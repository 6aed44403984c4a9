"""What the tests of this folder's samples run, as a user's script would.

The samples were made by this file as it is in commit bdd8d333, with the code of their release.
"""

import asyncio
from dataclasses import replace
from pathlib import Path

from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from quorate.runs.federation import client, server
from quorate.runs.federation.relayed import relayed_client, relayed_server
from quorate.runs.recipe.recipe import resolve

RECIPES = {
    "simulator": {
        "program": {"name": "own_parts.py:own_sgd"},
        "codec": [{"name": "own_parts.py:Doubled", "power": 2}],
        "aggregator": {"name": "own_parts.py:lowest", "f": 1},
        "attack": {"name": "own_parts.py:Shifted"},
        "adversary": {"resample_each_step": True, "start": 2},
    },
    "federated": {
        "program": {"name": "federated", "rounds": 6, "cohort": 4, "epochs": 1},
        "algorithm": {"name": "own_parts.py:Halfway"},
        "comparison": {"local_only": False, "pooled": False},
        "record": {"metrics": 1, "evaluate": 1, "checkpoint": 2, "commitments": "replies"},
        "federation": {"reconnect": 0.02, "reconnect_most": 0.2},
    },
    "relayed": {
        "workers": 3,
        "program": {"name": "synchronous_sgd"},
        "federation": {"reconnect": 0.02, "reconnect_most": 0.2},
    },
}
"""What each run's recipe adds to that of `recipe`."""


def recipe(name: str):
    """Return the recipe of a run."""
    usual = {
        "workers": 4,
        "task": {"name": "own_parts.py:points"},
        "optimizer": {"name": "sgd", "lr": 0.5},
        "record": {"metrics": 1, "evaluate": 4, "checkpoint": 4},
    }
    whole = dict(usual)
    for key, table in RECIPES[name].items():
        whole[key] = usual.get(key, {}) | table if isinstance(table, dict) else table
    if "rounds" not in whole["program"]:
        whole["program"] = {"steps": 12, "batch": 8} | whole["program"]
    return resolve(whole, name, Path())


async def federation(where: Path, name: str) -> str:
    """Train a server with its clients on this machine, by a program of either kind; return the parameters' hash."""
    chosen, identity = recipe(name), ServerIdentity.load(Path("identities"))
    federated = chosen.plan(chosen.workers).federated
    run_server = server.run_server if federated else relayed_server.run_server
    run_client = client.run_client if federated else relayed_client.run_rank
    port: asyncio.Future[int] = asyncio.get_running_loop().create_future()
    serving = run_server(where / "run", chosen, identity, "127.0.0.1:0", on_listening=port.set_result)
    tasks = [asyncio.create_task(serving)]
    address = f"127.0.0.1:{await port}"
    for number in range(chosen.workers):
        own = replace(ClientIdentity.load(Path(f"c{number}.json")), addresses=(address,))
        home, part = where / f"home-{number}", (number, chosen.workers)
        tasks.append(asyncio.create_task(run_client(own, chosen, home, part=part, give_up=20, log=lambda text: None)))
    result, *_ = await asyncio.gather(*tasks)
    return result["parameters_sha256"]
