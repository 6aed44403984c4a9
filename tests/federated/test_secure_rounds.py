"""Secure aggregation while clients come and go.

`benchmarks/federations/random_events.py` does the same with real processes.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from pathlib import Path

import pytest

from quorate.core.doubts import accepting
from quorate.core.errors import DataError
from quorate.network.identity import provisioning
from quorate.runs import final_model
from quorate.runs.recipe.recipe import parse
from tests.engines.federation_lab import RECIPE, create_identities, lab, run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("protocol", "events"),
    [
        ('{name = "key_holders", holders = 3}', ["lost", "server", "found again"]),
        ('"pairwise"', ["lost", "replaced", "killed"]),
    ],
)
def test_the_others_continue_whatever_happens_to_a_client(tmp_path, protocol, events):
    identities, events = create_identities(tmp_path, 4), list(reversed(events))
    text = RECIPE.replace("workers = 3", "workers = 5").replace("rounds = 3", f"rounds = {len(events) + 2}")
    text = text.replace("cohort = 3", "cohort = 4").replace("gathering = 20.0", "gathering = 1.0")
    chosen = parse(f"{text}[privacy]\nsecure_aggregation = {protocol}\n", "federation", Path())
    clients, homes = {}, {number: tmp_path / f"home-{number}" for number in range(5)}

    async def stop(number):
        clients[number].cancel()
        with suppress(asyncio.CancelledError):
            await clients.pop(number)

    async def happen(event, it):
        victim = max(clients)
        await stop(victim)
        if event == "replaced":
            provisioning.revoke(identities, f"c{victim}")
            provisioning.invite(identities, "c4", tmp_path / "c4.json")
            victim = 4
        elif event != "killed":
            homes[victim] = tmp_path / (f"home-{victim}" if event == "found again" else f"home-{len(clients)}-{event}")
        clients[victim] = it.join(victim, homes[victim])

    async def serve(port):
        """Run the server until it is to be started again; return its port then."""
        async with lab(tmp_path, chosen, identities, port) as it:
            for number in range(0 if port else 4):
                clients[number] = it.join(number, homes[number])
            while events:
                done = it.servers[0].status().round
                while it.servers[0].status().round == done:
                    assert not it.server.done()
                    await asyncio.sleep(0.005)
                event = events.pop()
                if event == "server":
                    return it.port
                await happen(event, it)
            with pytest.raises(DataError, match="has not finished: it has only the model after"):
                final_model.load(it.where)
            with accepting(["unfinished"]):
                assert final_model.load(it.where).task
            await asyncio.gather(it.server, *clients.values())
            return None

    async def main():
        port = 0
        while port is not None:
            port = await serve(port)

    run(main)
    rounds = [json.loads(line) for line in (tmp_path / "run" / "rounds.jsonl").read_text().splitlines()]
    assert [len(set(line["accepted"])) == len(line["accepted"]) >= 3 for line in rounds] == [True] * 5
    assert not [each for line in rounds for each in line["refused"]]
