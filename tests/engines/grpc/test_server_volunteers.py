"""Volunteers over a network: clients that get several requests in a step, and a server that is stopped and resumed."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from quorate.core.errors import RunError
from quorate.core.jsonl import read_lines
from quorate.engines.grpc import server as grpc_engine
from quorate.engines.grpc.connection import ClientRejected
from quorate.federated.round_log import excluded_clients, read_rounds
from quorate.runs.federation.client import run_client
from quorate.runs.recipe.recipe import parse
from tests.engines.federation_lab import RECIPE, create_identities, lab, run

STEPS = 12
HEAD, TAIL = RECIPE.split("[partition]")[0], RECIPE[RECIPE.index("[optimizer]") :]
PROGRAM = f"""
[program]
name = "volunteers"
steps = {STEPS}
batch = 64
micro_batch = 4
patience = 30.0
"""
CHOSEN = parse(
    HEAD + PROGRAM + TAIL.split("[comparison]")[0] + TAIL[TAIL.index("[federation]") :], "volunteers", Path()
)


@pytest.mark.slow
def test_all_replies_are_genuine_and_a_resumed_server_continues_with_the_same_clients(tmp_path, monkeypatch):
    monkeypatch.setattr(grpc_engine, "_RECONNECT_SECONDS", 0.3)
    identities = create_identities(tmp_path, 3)

    async def stop() -> None:
        async with lab(tmp_path, CHOSEN, identities) as it:
            clients = [it.join(number) for number in range(3)]
            while it.servers[0].status().round < 3 and not it.server.done():
                await asyncio.sleep(0.005)
            it.servers[0].stop("the operator has stopped the server")
            with pytest.raises(RunError, match="the operator has stopped"):
                await it.server
            for client in clients:
                client.cancel()

    async def resume() -> None:
        async with lab(tmp_path, CHOSEN, identities) as it:
            whole = run_client(it.identity(2), CHOSEN, tmp_path / "home-2", give_up=15, log=it.log.append)
            await asyncio.gather(it.join(0), it.join(1), whole, it.server)
            assert it.server.result()["steps"] == STEPS

    run(stop)
    run(resume)
    lines, metrics = (read_lines(tmp_path / "run" / f"{name}.jsonl") for name in ("rounds", "metrics"))
    assert [line["round"] for line in lines] == list(range(1, STEPS + 1))
    assert not any(refused["hostile"] for line in lines for refused in line["refused"])
    assert any(len(set(line["accepted"])) < len(line["accepted"]) for line in lines)
    assert all(line["samples"] >= 64 for line in metrics if "samples" in line)
    assert metrics[-1]["train_loss"] < metrics[0]["train_loss"]


@pytest.mark.integration
def test_both_connections_of_a_forger_are_excluded_at_once(tmp_path):
    forged = parse(
        f'{CHOSEN.to_toml()}\n[attack]\nname = "sign_flip"\n[adversary]\nf = 1\nknowledge = "own"\n',
        "volunteers",
        Path(),
    )

    async def main() -> None:
        async with lab(tmp_path, forged, create_identities(tmp_path, 3)) as it:
            it.servers[0].participant = lambda number: min(number, 1)  # 1 and 2 are of the same volunteer
            found = await asyncio.gather(*(it.join(number) for number in range(3)), return_exceptions=True)
            assert [isinstance(each, ClientRejected) for each in found] == [False, True, True]
            assert "client 2 belongs to the same volunteer" in str(found[1])
            assert (await it.server)["steps"] == STEPS

    run(main)
    excluded = excluded_clients(tmp_path / "run")
    assert {each["client"] for each in excluded} == {1, 2}
    last = max(each["round"] for each in excluded)
    assert all(set(line["accepted"]) == {0} for line in read_rounds(tmp_path / "run")[last:])
