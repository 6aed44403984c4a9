from __future__ import annotations

import asyncio
import json
import re
from pathlib import Path

import pytest
import torch

from quorate.core.errors import QuorateError, RunError
from quorate.engines.grpc import server as grpc_engine
from quorate.engines.grpc.protocol import NO_REQUEST, Failed, Piece, RequestState
from quorate.engines.grpc.server_storage import PartialReply
from quorate.network.identity import provisioning
from quorate.runs import run as runs
from quorate.runs.federation.client import run_client
from tests.engines.federation_lab import (
    Lab,
    ScriptedClient,
    create_identities,
    lab,
    piece,
    recipe,
    reply_to,
    run,
)

D = 4810  # parameters of the digits model


@pytest.fixture(autouse=True)
def _short_shutdown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grpc_engine, "_RECONNECT_SECONDS", 0.3)
    monkeypatch.setattr(grpc_engine, "_DELIVERY_SECONDS", 0.3)


@pytest.fixture(scope="module")
def identities(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return create_identities(tmp_path_factory.mktemp("identities"), 4)


def rounds(where: Path) -> list[dict]:
    return [json.loads(line) for line in (where / "rounds.jsonl").read_text().splitlines()]


@pytest.fixture(scope="module")
def simulated(tmp_path_factory: pytest.TempPathFactory) -> dict:
    return runs.simulate(recipe(), 3, tmp_path_factory.mktemp("simulated") / "run")


@pytest.mark.integration
def test_equals_the_simulation_bitwise(tmp_path, identities, simulated):
    async def main() -> None:
        async with lab(tmp_path, recipe(), identities) as it:
            clients = [it.join(number) for number in range(3)]
            result = await it.server
            assert result["parameters_sha256"] == simulated["parameters_sha256"]
            assert result["bytes"] == simulated["bytes"]
            assert [(await client)["accuracy"] for client in clients] == [result["accuracy"]] * 3
            status = it.servers[0].status()
            assert (status.round, status.state) == (3, "over")
            assert [client.rounds for client in status.clients] == [3, 3, 3]

    run(main)
    assert [line["accepted"] for line in rounds(tmp_path / "run")] == [[0, 1, 2]] * 3
    assert not list((tmp_path / "run" / "federation" / "replies").iterdir())


async def _violate(it: Lab, act) -> str:
    """Let client 2 reply by `act`, and the others train; return how the stream of client 2 ended."""
    others = [it.join(0), it.join(1)]
    async with ScriptedClient(it, 2) as client:
        await client.connect()
        ended = await act(client, await client.request())
        if act in (nan, bad_numbers):  # which leave its stream open
            await client.decline_requests()
        await it.server
    await asyncio.gather(*others)
    return str(ended)


async def nan(client, request):
    await client.reply(request, torch.full((D,), torch.nan))
    return "NaN"


async def wrong_shape(client, request):
    await client.send(reply_to(request, torch.zeros(D - 1))[0])
    return await client.refusal()


async def wrong_dtype(client, request):
    await client.send(reply_to(request, torch.zeros(D, dtype=torch.float64))[0])
    return await client.refusal()


async def huge(client, request):
    header, _ = reply_to(request, torch.zeros(D))
    spec = header.tensors[0].model_copy(update={"tensors": (("float32", (1 << 45,)),)})
    await client.send(header.model_copy(update={"tensors": (spec,), "bytes": 1 << 47}))
    return await client.refusal()


async def wrong_length(client, request):
    await client.send(reply_to(request, torch.zeros(D), bytes=8)[0])
    return await client.refusal()


async def too_many_bytes(client, request):
    header, blob = reply_to(request, torch.zeros(D))
    await client.send(header)
    await client.send(Piece(id=header.id, offset=0), blob.read(0, blob.bytes) + b"more")
    return await client.refusal()


async def wrong_digest(client, request):
    await client.reply(request, torch.zeros(D), sha256="0" * 64)
    return await client.refusal()


async def gap(client, request):
    header, blob = reply_to(request, torch.zeros(D))
    await client.send(header)
    await client.send(Piece(id=header.id, offset=64), blob.read(64, blob.bytes))
    return await client.refusal()


async def half(client, request):
    header, blob = reply_to(request, torch.zeros(D))
    await client.send(header)
    await client.send(Piece(id=header.id, offset=0), blob.read(0, 100))
    return await client.refusal()


async def garbage(client, request):
    await client.call.write(bytes(range(256)) * 10)
    return await client.refusal()


async def bad_header(client, request):
    await client.call.write(b'\x20\x00\x00\x00offer   {"id": [[[[[[[[[[1]]]]]]')
    return await client.refusal()


async def not_requested(client, request):
    await client.send(reply_to(request, torch.zeros(D), id="f" * 32)[0])
    return await client.refusal()


async def other_round(client, request):
    await client.send(reply_to(request, torch.zeros(D), round=7)[0])
    return await client.refusal()


async def bad_numbers(client, request):
    await client.reply(request, torch.zeros(D), numbers={"samples": -1.0, "steps": 1.0, "loss": float("nan")})
    return "-1"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("act", "reason"),
    [
        (nan, "NaN or infinity"),
        (bad_numbers, "`samples` is -1.0"),
        (wrong_shape, "float32[4809], not float32[4810]"),
        (wrong_dtype, "float64[4810], not float32[4810]"),
        (huge, "float32[35184372088832], not float32[4810]"),
        (wrong_length, "its tensors have 19240 bytes, not 8"),
        (too_many_bytes, "more than the declared 19240 bytes"),
        (wrong_digest, "a reply that does not match its SHA-256"),
        (gap, "from byte 64 on, though byte 0 is next"),
        (half, "100 of 19240 bytes of a reply, and then nothing"),
        (garbage, "bytes that are not a message"),
        (bad_header, "an invalid message `offer`"),
        (not_requested, "a reply that was not requested"),
        (other_round, "it is for round 8, not 1"),
    ],
)
def test_an_invalid_reply_is_attributed_to_its_client_and_the_round_continues(tmp_path, identities, act, reason):
    ended = ""

    async def main() -> None:
        nonlocal ended
        chosen = recipe(rounds="rounds = 1", stall="stall = 1.0" if act is half else "stall = 10.0")
        async with lab(tmp_path, chosen, identities) as it:
            ended = await _violate(it, act)

    run(main)
    (line,) = rounds(tmp_path / "run")
    assert line["accepted"] == [0, 1]
    (violation,) = line["refused"] + line["gone"]
    assert (violation["client"], violation["hostile"]) == (2, True)
    assert reason in violation["why"]
    assert act in (nan, bad_numbers) or reason in ended


@pytest.mark.integration
def test_a_client_that_never_replies_delays_a_round_until_the_timeout_only(tmp_path, identities):
    async def main() -> None:
        chosen = recipe(rounds="rounds = 1", stall="answer = 1.5\nstall = 1.0")
        async with lab(tmp_path, chosen, identities) as it, ScriptedClient(it, 2) as client:
            await client.connect()
            await asyncio.gather(it.join(0), it.join(1), it.server)

    run(main)
    (line,) = rounds(tmp_path / "run")
    assert line["accepted"] == [0, 1]
    assert line["gone"] == [{"client": 2, "why": "it has not replied within 1.5 seconds", "hostile": False}]


@pytest.mark.integration
def test_a_client_is_excluded_for_good_after_three_protocol_violations(tmp_path, identities):
    async def main() -> None:
        async with lab(tmp_path, recipe(gathering="gathering = 2.0"), identities) as it:
            refusals = []
            for _ in range(3):
                async with ScriptedClient(it, 2) as client:
                    await client.connect()
                    await client.call.write(b"garbage")
                    refusals.append(await client.refusal())
            async with ScriptedClient(it, 2) as client:
                await client.greet()  # the server ends the stream now, so a further message might not be written
                refusals.append(await client.refusal())
            assert [refusal.endswith("final") for refusal in refusals] == [False, False, True, True]
            assert "is excluded" in refusals[3]
            with pytest.raises(RunError, match="`c2` is excluded from this run after 3 protocol violations"):
                await it.join(2)
            assert it.servers[0].status().clients[2].state == "shut out"
            await asyncio.gather(it.join(0), it.join(1), it.server)

    run(main)
    assert {each["client"] for each in rounds(tmp_path / "run")[0]["refused"]} == {2}


@pytest.mark.slow
def test_revoked_and_foreign_certificates_are_rejected(tmp_path):
    own, foreign = create_identities(tmp_path, 4), create_identities(tmp_path / "foreign", 1)
    provisioning.revoke(own, "c3")

    async def main() -> None:
        async with lab(tmp_path, recipe(rounds="rounds = 1"), own) as it:
            with pytest.raises(RunError, match=r"the server rejects this client: client `c3` \(3\) is revoked"):
                await it.join(3)
            identity = Lab(it.where, foreign, it.port, it.server, it.recipe, it.log).identity(0)
            joining = run_client(identity, it.recipe, tmp_path / "h", part=(0, 3), give_up=0.5, log=it.log.append)
            with pytest.raises(RunError, match="certificate is not valid"):
                await joining
            await asyncio.gather(*(it.join(number) for number in range(3)), it.server)

    run(main)
    assert rounds(tmp_path / "run")[0]["accepted"] == [0, 1, 2]


@pytest.mark.integration
def test_clients_try_again_while_the_list_of_clients_is_damaged(tmp_path):
    own = create_identities(tmp_path, 3)
    whole = (own / "federation.json").read_bytes()

    async def main() -> None:
        async with lab(tmp_path, recipe(rounds="rounds = 1"), own) as it:
            (own / "federation.json").write_bytes(whole[:50])
            joining = asyncio.gather(*(it.join(number) for number in range(3)))
            while not joining.done() and not any("can't be accepted now" in line for line in it.log):
                await asyncio.sleep(0.01)
            (own / "federation.json").write_bytes(whole)
            await asyncio.gather(joining, it.server)

    run(main)
    assert rounds(tmp_path / "run")[0]["accepted"] == [0, 1, 2]


@pytest.mark.integration
def test_a_client_with_another_recipe_is_rejected_with_the_names_of_the_settings_that_differ(tmp_path, identities):
    async def main() -> None:
        async with lab(tmp_path, recipe(rounds="rounds = 1"), identities) as it:
            other = recipe(lr="lr = 0.2", batch="batch = 7")
            joining = run_client(it.identity(0), other, tmp_path / "h", part=(0, 3), log=it.log.append)
            with pytest.raises(RunError, match=r"differs from the server's in `optimizer\.lr`, `program\.batch`"):
                await joining
            equivalent = recipe(evaluate="evaluate = 1", absence="absence = 9.0", patience="patience = 9.0")
            joining = run_client(it.identity(0), equivalent, tmp_path / "h", part=(0, 3), log=it.log.append)
            await asyncio.gather(asyncio.create_task(joining), it.join(1), it.join(2), it.server)

    run(main)


@pytest.mark.integration
def test_of_two_connections_with_one_certificate_the_later_one_stays(tmp_path, identities):
    async def main() -> None:
        async with lab(tmp_path, recipe(rounds="rounds = 1"), identities) as it, ScriptedClient(it, 0) as client:
            await client.connect()
            while it.servers[0].status().clients[0].state == "never seen":
                await asyncio.sleep(0.01)
            clients = [it.join(0)]
            assert await client.refusal() == "another process has connected with the same certificate final"
            await asyncio.gather(*clients, it.join(1), it.join(2), it.server)

    run(main)


@pytest.mark.slow
@pytest.mark.parametrize("knows", [True, False])
def test_another_process_of_a_client_takes_over_while_a_reply_is_stored(tmp_path, identities, monkeypatch, knows):
    """Whether it knows that reply or not, the request is neither lost nor replied to twice."""
    finish, storing, stored = PartialReply.finish, asyncio.Event(), list[bytes]()

    async def slow(reply: PartialReply, path: Path) -> None:
        if path.name.startswith("2-"):
            storing.set()
        await asyncio.sleep({"0": 1.5, "1": 0.0, "2": 0.5}[path.name[0]])  # so that the round lasts longer
        await finish(reply, path)
        stored.extend([path.read_bytes()] * path.name.startswith("2-"))

    monkeypatch.setattr(PartialReply, "finish", slow)

    async def main() -> None:
        chosen = recipe(rounds="rounds = 1", pooled="pooled = false\nclients = 0")
        async with lab(tmp_path, chosen, identities) as it:
            others = [it.join(0), it.join(1)]
            async with ScriptedClient(it, 2) as first, ScriptedClient(it, 2) as second:
                await first.connect()
                request = await first.request()
                await first.reply(request, torch.zeros(D))
                await storing.wait()
                await second.connect(busy=request.id if knows else None)
                if knows:
                    await second.receive(RequestState)
                    await second.reply(request, torch.ones(D))
                assert "another process" in await first.refusal()
                assert (await second.receive(RequestState)).state == "accepted"
                await asyncio.gather(*others, it.server)

    run(main)
    (line,) = rounds(tmp_path / "run")
    assert (line["accepted"], line["refused"], line["gone"]) == ([0, 1, 2], [], [])
    assert stored == [bytes(4 * D)]  # the first process's reply


@pytest.mark.integration
def test_a_client_that_reconnects_sends_only_the_rest_of_its_reply(tmp_path, identities):
    async def main() -> None:
        chosen = recipe(rounds="rounds = 1", absence="absence = 20.0")
        async with lab(tmp_path, chosen, identities) as it:
            others = [it.join(0), it.join(1)]
            async with ScriptedClient(it, 2) as client:
                await client.connect()
                request = await client.request()
                header, blob = reply_to(request, torch.zeros(D))
                await client.send(header)
                await client.send(Piece(id=header.id, offset=0), blob.read(0, 1000))
                while it.servers[0].status().clients[2].bytes_up < 1000:
                    await asyncio.sleep(0.01)
            async with ScriptedClient(it, 2) as client:
                await client.connect(busy=request.id)
                state = await client.receive(RequestState)
                assert (state.state, state.start) == ("open", 1000)
                await client.send(header.model_copy(update={"start": 1000}))
                await client.send(*piece(header, blob, 1000))
                assert (await client.receive(RequestState)).state == "accepted"
                await client.decline_requests()
                await asyncio.gather(*others, it.server)

    run(main)
    assert rounds(tmp_path / "run")[0]["accepted"] == [0, 1, 2]


@pytest.mark.slow
def test_a_run_stops_when_all_clients_have_disconnected_and_can_be_resumed(
    tmp_path, identities, simulated, monkeypatch
):
    monkeypatch.setattr(grpc_engine, "_MISSED_SECONDS", 0.5)

    async def disconnect() -> None:
        async with lab(tmp_path, recipe(patience="patience = 3.0"), identities) as it:
            clients = [it.join(number) for number in range(3)]
            while it.servers[0].status().round < 1 and not it.server.done():
                await asyncio.sleep(0.005)
            for client in clients:
                client.cancel()
            with pytest.raises(RunError, match="too few clients"):
                await it.server
            assert re.search(r"round \d waits for clients; disconnected: `c0`, `c1`, `c2`$", "\n".join(it.log), re.M)
        assert json.loads((it.where / "run.json").read_text())["status"] == "failed"

    async def resume() -> None:
        async with lab(tmp_path, recipe(patience="patience = 3.0"), identities) as it:
            await asyncio.gather(*(it.join(number) for number in range(3)), it.server)
            assert it.server.result()["steps"] == 3

    run(disconnect)
    run(resume)


@pytest.mark.slow
def test_a_run_that_is_stopped_and_resumed_equals_the_simulation(tmp_path, identities, simulated):
    async def stop() -> None:
        async with lab(tmp_path, recipe(), identities) as it:
            clients = [it.join(number) for number in range(3)]
            while it.servers[0].status().round < 1:
                await asyncio.sleep(0.005)
            it.servers[0].stop("the operator has stopped the server")
            with pytest.raises(RunError, match="the operator has stopped"):
                await it.server
            for client in clients:
                client.cancel()

    async def resume() -> None:
        async with lab(tmp_path, recipe(), identities) as it:
            await asyncio.gather(*(it.join(number) for number in range(3)), it.server)
            assert it.server.result()["parameters_sha256"] == simulated["parameters_sha256"]

    run(stop)
    run(resume)


@pytest.mark.slow
def test_an_empty_server_and_an_empty_client_replace_no_progress(tmp_path, identities, simulated):
    async def begin() -> str:
        async with lab(tmp_path, recipe(), identities) as it:
            clients = [it.join(number) for number in range(3)]
            while it.servers[0].status().round < 2:
                await asyncio.sleep(0.005)
            for client in clients:
                client.cancel()
            return "\n".join(it.log)

    async def finish() -> None:
        async with lab(tmp_path, recipe(), identities) as it:
            await asyncio.gather(it.join(0), it.join(1), it.join(2, tmp_path / "empty"), it.server)
            assert it.server.result()["parameters_sha256"] == simulated["parameters_sha256"]

    assert "a new run" not in run(begin)
    (tmp_path / "run").rename(tmp_path / "backup")
    assert "the server has begun a new run" in run(begin)
    (tmp_path / "run").rename(tmp_path / "other")
    (tmp_path / "backup").rename(tmp_path / "run")
    run(finish)


@pytest.mark.integration
def test_a_folder_with_a_run_of_another_recipe_is_refused(tmp_path, identities):
    async def main() -> None:
        async with lab(tmp_path, recipe(rounds="rounds = 1"), identities) as it:
            await asyncio.gather(*(it.join(number) for number in range(3)), it.server)
        with pytest.raises(QuorateError, match="holds a run of another recipe; it differs in program"):
            async with lab(tmp_path, recipe(), identities):
                pass

    run(main)


@pytest.mark.integration
def test_nobody_waits_for_clients_that_were_rejected_or_have_ended(tmp_path, identities, monkeypatch):
    monkeypatch.setattr(grpc_engine, "_MISSED_SECONDS", 0.2)
    monkeypatch.setattr(grpc_engine, "_REMIND_SECONDS", 0.2)  # the first line may precede the clients' messages

    async def main() -> None:
        chosen = recipe(rounds="rounds = 1", gathering="gathering = 150.0")
        async with lab(tmp_path, chosen, identities) as it, ScriptedClient(it, 1) as ending:
            other = recipe(lr="lr = 0.2")
            with pytest.raises(RunError, match="recipe differs"):
                await run_client(it.identity(2), other, tmp_path / "h", part=(0, 3), log=it.log.append)
            await ending.connect()
            await ending.send(Failed(id=NO_REQUEST, why="its disk is full"))
            while not (lines := [each for each in it.log if "round 1 waits" in each and "ended:" in each]):
                await asyncio.sleep(0.02)
            line = lines[0]
            refusal = next(each for each in it.log if "round 1 waits" not in each)
            assert "refused: `c2` (its recipe differs from the server's in `optimizer.lr`)" in line
            assert "ended: `c1` (its disk is full)" in line
            assert "1 of 3 have not connected yet" in line
            status = it.servers[0].status().clients
            assert [(each.state, each.problem) for each in status[2:]] == [("refused", refusal.partition(": ")[2])]
            async with ScriptedClient(it, 0) as last:  # the only one that can come, and the round begins at once
                await last.connect()
                request = await last.request()  # it gives up long before the 150 s of `gathering`
                assert (request.round, request.what) == (0, "train")

    run(main)
