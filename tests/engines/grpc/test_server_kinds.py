"""What a federation over a network sends besides rounds of parameters: late replies, evaluations, the run's end."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from quorate.core.errors import RunError
from quorate.core.jsonl import read_lines
from quorate.engines.grpc import server as grpc_engine
from quorate.network.identity.credentials import ServerIdentity
from quorate.runs import run as runs
from quorate.runs.federation.server import run_server
from quorate.runs.recipe.recipe import Recipe, parse
from tests.engines.federation_lab import RECIPE, create_identities, lab, recipe, run


@pytest.fixture(scope="module")
def identities(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return create_identities(tmp_path_factory.mktemp("identities"), 3)


def changed(*pairs: tuple[str, str]) -> Recipe:
    text = RECIPE
    for old, new in pairs:
        assert old in text
        text = text.replace(old, new)
    return parse(text, "federation", Path())


def run_over_network(tmp_path: Path, identities: Path, chosen: Recipe) -> dict:
    """Run a recipe with a server and three clients; return its run.json."""

    async def main() -> None:
        async with lab(tmp_path, chosen, identities) as it:
            await asyncio.gather(*(it.join(number) for number in range(3)), it.server)

    run(main)
    return json.loads((tmp_path / "run" / "run.json").read_text())


@pytest.mark.integration
def test_asynchronous_clients_fill_every_buffer(tmp_path, identities):
    chosen = changed(
        ('name = "federated"', 'name = "fed_buff"'), ("cohort = 3\nquorum = 2", "concurrency = 3\nbuffer = 2")
    )
    facts = run_over_network(tmp_path, identities, chosen)
    lines = read_lines(tmp_path / "run" / "rounds.jsonl")
    assert [len(line["accepted"]) for line in lines] == [2, 2, 2]
    assert facts["status"] == "finished"
    accepted = {client for line in lines for client in line["accepted"]}
    # Also those that were busy at the end of the training, but none that was too slow for it, as on a busy machine.
    assert facts["comparison"]["federated"]["clients"] == len(accepted)


@pytest.mark.slow
def test_late_replies_are_added_to_later_rounds(tmp_path, identities):
    chosen = changed(
        ("rounds = 3", 'rounds = 30\ndeadline = "0.01 s"\nlate = "buffer"\nmax_staleness = 30'),
        ("quorum = 2", "quorum = 1"),
    )
    run_over_network(tmp_path, identities, chosen)
    late = [line["late"] for line in read_lines(tmp_path / "run" / "metrics.jsonl")]
    lines = read_lines(tmp_path / "run" / "rounds.jsonl")
    assert sum(late) > 0
    assert not [line for line in lines if line["refused"] or line["late"]]
    assert sum(len(line["accepted"]) for line in lines) <= sum(len(line["asked"]) for line in lines)


@pytest.mark.slow
def test_local_only_clients_exchange_no_tensors_and_evaluate_as_in_the_simulator(tmp_path, identities):
    pairs = (
        ("[optimizer]", '[algorithm]\nname = "local_only"\n[optimizer]'),
        ("local_only = false", "local_only = true"),
    )
    facts = run_over_network(tmp_path, identities, changed(*pairs))
    runs.simulate(changed(*pairs), 3, tmp_path / "simulated")
    simulated = json.loads((tmp_path / "simulated" / "run.json").read_text())
    lines = read_lines(tmp_path / "run" / "rounds.jsonl")
    assert [(line["bytes_up"], line["bytes_down"], line["accepted"]) for line in lines] == [(0, 0, [0, 1, 2])] * 3
    for kind in ("federated", "alone"):
        assert facts["comparison"][kind]["clients"] == 3
        assert facts["comparison"][kind] == simulated["comparison"][kind]


@pytest.mark.integration
def test_a_client_that_was_disconnected_at_the_end_is_informed_by_a_restarted_server(tmp_path, identities, monkeypatch):
    monkeypatch.setattr(grpc_engine, "_RECONNECT_SECONDS", 0.2)
    chosen = recipe(absence="absence = 0.1", cohort="cohort = 3")

    async def disconnect() -> None:
        async with lab(tmp_path, chosen, identities) as it:
            clients = [it.join(number) for number in range(3)]
            while it.servers[0].status().round < 1:
                await asyncio.sleep(0.005)
            clients[2].cancel()
            await asyncio.gather(*clients[:2], it.server)

    async def reconnect() -> None:
        async with lab(tmp_path, chosen, identities) as it:
            measures = await it.join(2)
            assert measures["accuracy"] == (await it.server)["accuracy"]

    run(disconnect)
    run(reconnect)
    result = json.loads((tmp_path / "run" / "run.json").read_text())["result"]
    ports: list[int] = []

    async def restart() -> None:
        identity = ServerIdentity.load(identities)
        again = await run_server(tmp_path / "run", chosen, identity, "127.0.0.1:0", on_listening=ports.append)
        assert again == result

    run(restart)
    assert not ports  # all clients are informed


@pytest.mark.slow
def test_secure_aggregation_logs_no_dropped_messages(tmp_path, identities):
    async def main() -> None:
        chosen = parse(f"{RECIPE}\n[privacy]\nsecure_aggregation = true\n", "federation", Path())
        async with lab(tmp_path, chosen, identities) as it:
            await asyncio.gather(*(it.join(number) for number in range(3)), it.server)
            assert not [line for line in it.log if "dropped" in line]

    run(main)


@pytest.mark.integration
def test_a_run_that_is_stopped_is_recorded_as_stopped(tmp_path, identities):
    async def main() -> None:
        async with lab(tmp_path, recipe(rounds="rounds = 1000"), identities) as it:
            clients = [it.join(number) for number in range(3)]
            while it.servers[0].status().round < 1:
                await asyncio.sleep(0.005)
            it.servers[0].stop("an operator has stopped the server")
            with pytest.raises(RunError, match="an operator"):
                await it.server
            for client in clients:
                client.cancel()

    run(main)
    facts = json.loads((tmp_path / "run" / "run.json").read_text())
    assert (facts["status"], facts["error"]) == ("stopped", "an operator has stopped the server")


@pytest.mark.integration
def test_the_server_logs_that_it_ignores_availability(tmp_path, identities):
    async def main() -> None:
        chosen = changed(("[record]", '[availability]\nname = "always"\n[record]'))
        async with lab(tmp_path, chosen, identities) as it:
            assert "[availability] is ignored: it applies to simulated clients only" in it.log

    run(main)


@pytest.mark.integration
def test_clients_keep_reconnecting_when_the_server_is_interrupted(tmp_path, identities):
    async def main() -> None:
        async with lab(tmp_path, recipe(rounds="rounds = 1000"), identities) as it:
            clients = [it.join(number) for number in range(3)]
            while it.servers[0].status().round < 1:
                await asyncio.sleep(0.005)
            it.server.cancel()
            await asyncio.wait({it.server})
            await asyncio.sleep(0.5)
            assert not any(client.done() for client in clients)
            for client in clients:
                client.cancel()

    run(main)
    assert json.loads((tmp_path / "run" / "run.json").read_text())["error"] == "interrupted"
