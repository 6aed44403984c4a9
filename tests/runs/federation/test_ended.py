"""Clients and operators that ask for a run whose server has ended."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from quorate.core.errors import RunError
from quorate.core.jsonl import write_lines
from quorate.loops.federation.server.recorded import read_last_status
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from quorate.runs import run_folder
from quorate.runs.federation.client import run_client
from quorate.runs.federation.live_table import run_table
from quorate.runs.federation.server import notify_absent_clients
from tests.engines.federation_lab import create_identities, lab, recipe, run


@pytest.mark.slow
def test_clients_that_are_started_again_after_the_end_are_told_what_has_happened(tmp_path):
    identities, chosen, lines = create_identities(tmp_path, 3), recipe(rounds="rounds = 1"), list[str]()

    def join(number, port):
        bundle = ClientIdentity.load(tmp_path / f"c{number}.json")
        identity = replace(bundle, addresses=(f"127.0.0.1:{port}",))
        home = tmp_path / f"home-{number}"
        return run_client(identity, chosen, home, part=(number, 3), give_up=0.5, log=lines.append)

    async def finish():
        async with lab(tmp_path, chosen, identities) as it:
            await asyncio.gather(*(it.join(number) for number in range(3)), it.server)
            return it.port

    async def inform_again():
        listening = asyncio.get_running_loop().create_future()
        server = ServerIdentity.load(identities)
        serving = notify_absent_clients(
            where, chosen, server, "127.0.0.1:0", lines.append, listening.set_result, started_again=True
        )
        informing = asyncio.create_task(serving)
        port = await listening
        told = await asyncio.gather(*(join(number, port) for number in range(3)))
        await informing  # at once, and not after `reconnect_grace`
        return told

    where, port = tmp_path / "run", run(finish)
    with pytest.raises(RunError, match="the server has been unreachable for"):
        run(lambda: join(0, port))
    assert "no connection to " in lines[0]
    assert lines[1] == "the last run of this client is finished; it waits for a server that begins another one"
    result = run_folder.read(where)["result"]
    assert run(inform_again) == [{"accuracy": result["accuracy"], "loss": result["loss"]}] * 3


def test_the_status_of_a_run_survives_its_server(tmp_path):
    where = run_folder.create(tmp_path / "run", recipe(), "federation", 3, None, {})
    assert read_last_status(where) is None
    run_folder.record_stopped(where, RunError("an operator has stopped the server"))
    stopped = read_last_status(where)
    assert stopped is not None
    assert (stopped.state, stopped.round, stopped.rounds, stopped.error) == (
        "stopped",
        0,
        3,
        "an operator has stopped the server",
    )
    result = {"steps": 3, "accuracy": 0.98, "clock_seconds": 7.0}
    run_folder.update(where, {"status": "finished", "error": None, "result": result})
    finished = read_last_status(where)
    assert finished is not None
    assert (finished.state, finished.round, finished.accuracy, finished.error) == ("over", 3, 0.98, "")


def test_the_status_of_an_ended_run_names_excluded_clients(tmp_path):
    where = run_folder.create(tmp_path / "run", recipe(), "federation", 3, None, {})
    refused = [{"client": 1, "why": "too late"}, {"client": 2, "why": "forged", "final": True}]
    write_lines(where / "rounds.jsonl", [{"round": 1, "refused": refused}])
    run_folder.record_stopped(where, RunError("stopped"))
    labels, values = (column.cells for column in run_table(read_last_status(where)).columns)
    assert dict(zip(labels, values, strict=True))["excluded"] == "client 2"
