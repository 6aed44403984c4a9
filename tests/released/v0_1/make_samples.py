"""What the tests of this folder's samples run, as a user's script would.

The samples were made by this file as it is in commit bdd8d333, with the code of their release.
"""

import asyncio
from dataclasses import replace
from pathlib import Path

from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from quorate.runs.federation.client import run_client
from quorate.runs.federation.server import run_server
from quorate.runs.recipe.recipe import load


async def federation(where: Path) -> str:
    """Train a server with four clients on this machine, and return the hash of the final parameters."""
    recipe, identity = load(Path("federated.toml")), ServerIdentity.load(Path("identities"))
    port: asyncio.Future[int] = asyncio.get_running_loop().create_future()
    serving = run_server(where / "run", recipe, identity, "127.0.0.1:0", on_listening=port.set_result)
    tasks = [asyncio.create_task(serving)]
    address = f"127.0.0.1:{await port}"
    for number in range(4):
        client = replace(ClientIdentity.load(Path(f"c{number}.json")), addresses=(address,))
        joining = run_client(
            client, recipe, where / f"home-{number}", part=(number, 4), give_up=20, log=lambda text: None
        )
        tasks.append(asyncio.create_task(joining))
    result, *_ = await asyncio.gather(*tasks)
    return result["parameters_sha256"]
