"""Requests that outlast their round, and servers that are restarted: what asynchronous programs need."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path

import pytest
import torch

from quorate.engines.grpc.protocol import Chunk, Failed, RequestState
from quorate.federated import ClientFailure
from tests.engines.federation_lab import ScriptedClient, create_identities, run
from tests.engines.grpc.stage import LIKE, TIMEOUT, connected, request, stage


@pytest.fixture(scope="module")
def identities(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return create_identities(tmp_path_factory.mktemp("identities"), 3)


def test_requests_of_one_round_may_differ_in_their_numbers_and_share_their_tensors(tmp_path, identities):
    async def act(server):
        await connected(server, 0, 1)
        first = request(0, steps=1.0)
        server.ask([0], first)
        server.ask([1], request(0, steps=2.0, tensors=first.tensors))
        return [(await server.reply()).client for _ in range(2)]

    async def main() -> None:
        async with (
            stage(tmp_path, identities, act) as it,
            ScriptedClient(it, 0) as first,
            ScriptedClient(it, 1) as second,
        ):
            await asyncio.gather(first.connect(), second.connect())
            headers = [await first.request(), await second.request()]
            assert [header.numbers for header in headers] == [{"steps": 1.0}, {"steps": 2.0}]
            assert headers[0].chunks == headers[1].chunks
            assert headers[0].id != headers[1].id
            await asyncio.gather(first.reply(headers[0], LIKE), second.reply(headers[1], LIKE))
            assert sorted(await it.server) == [0, 1]

    run(main)


@pytest.mark.integration
def test_a_busy_client_keeps_its_request_until_it_is_released(tmp_path, identities):
    async def act(server):
        await connected(server, 0)
        server.ask([0], request(0))
        server.commit(1, 0.0, {"parameters": LIKE}, [])
        server.ask([0], request(1))
        first = await server.reply()
        server.accept(first)
        server.ask([0], request(1))
        await server.reply(server.now() + TIMEOUT)
        server.release([0], 0)
        assert server.present() == []
        server.release([0], 1)
        return first.round, list(server.present())

    async def main() -> None:
        async with stage(tmp_path, identities, act) as it, ScriptedClient(it, 0) as client:
            await client.connect()
            header = await client.request()
            assert header.round == 0
            await client.reply(header, LIKE)
            assert (await client.receive(RequestState)).state == "accepted"
            later = await client.request()
            assert later.round == 1
            state = await client.receive(RequestState)
            assert (state.id, state.state) == (later.id, "dropped")
            assert await it.server == (0, [0])

    run(main)


async def _crash_with_an_open_request(tmp_path, identities) -> str:
    """Send client 0 a request in round 1, commit the round, and stop the server; return the request's header."""

    async def act(server):
        await connected(server, 0)
        server.ask([0], request(0))
        server.commit(1, 0.0, {"parameters": LIKE}, [])
        await server.reply()

    async with stage(tmp_path, identities, act) as it, ScriptedClient(it, 0) as client:
        await client.connect()
        header = await client.request()
        await client.receive(Chunk)
        while not it.servers[0].status().round:
            await asyncio.sleep(0.01)
    return header


def test_a_reply_to_an_earlier_round_is_delivered_after_a_restart(tmp_path, identities):
    async def act(server):
        done, _ = server.restore({})
        server.ask([0], request(done))
        reply = await server.reply()
        server.accept(reply)
        return done, reply.round, reply.message("update")[0]

    async def main() -> None:
        header = await _crash_with_an_open_request(tmp_path, identities)
        async with stage(tmp_path, identities, act) as it, ScriptedClient(it, 0) as client:
            await client.connect(busy=header.id)
            assert (await client.receive(RequestState)).state == "open"
            await client.reply(header, LIKE)
            done, round, update = await it.server
            assert (done, round) == (1, 0)
            assert torch.equal(update, LIKE)

    run(main)


def test_a_client_that_lost_an_earlier_request_in_a_crash_has_failed_and_can_be_sent_a_new_one(tmp_path, identities):
    started = threading.Event()

    async def act(server):
        done, _ = server.restore({})
        server.ask([0], request(done))
        started.set()
        failure = await server.reply()
        await connected(server, 0)
        server.ask([0], request(done))
        return failure, (await server.reply()).round

    async def main() -> None:
        await _crash_with_an_open_request(tmp_path, identities)
        async with stage(tmp_path, identities, act) as it, ScriptedClient(it, 0) as client:
            await asyncio.to_thread(started.wait, 30)
            await client.connect()
            await client.reply(await client.request(), LIKE)
            failure, round = await it.server
            assert failure == ClientFailure(0, 0, "it has lost the request while the server was down")
            assert round == 1

    run(main)


def test_a_client_that_reconnects_before_its_request_is_repeated_has_not_failed(tmp_path, identities):
    """It has lost the request of the current round in the crash, which the program will repeat."""

    async def first(server):
        await connected(server, 0)
        server.ask([0], request(0))
        await server.reply()

    async def act(server):
        await connected(server, 0)
        server.ask([0], request(0))
        return await server.reply()

    async def main() -> None:
        async with stage(tmp_path, identities, first) as it, ScriptedClient(it, 0) as client:
            await client.connect()
            await client.request()
        async with stage(tmp_path, identities, act) as it, ScriptedClient(it, 0) as client:
            await client.connect()
            await client.reply(await client.request(), LIKE)
            reply = await it.server
            assert not isinstance(reply, ClientFailure)
            assert reply.round == 0

    run(main)


@pytest.mark.integration
def test_a_dropped_request_is_sent_again_when_the_program_repeats_it(tmp_path, identities):
    """Both have the same id, and the client was informed that the first one is dropped."""

    async def first(server):
        await connected(server, 0)
        server.ask([0], request(0))
        return await server.reply()

    async def act(server):
        await connected(server, 0)
        server.ask([0], request(0))
        return await server.reply()

    async def main() -> None:
        async with stage(tmp_path, identities, first) as it:
            async with ScriptedClient(it, 0) as client:
                await client.connect()
                header = await client.request()
            assert (await it.server).why == "it was disconnected for 0.4 seconds"
        async with stage(tmp_path, identities, act) as it, ScriptedClient(it, 0) as client:
            await client.connect(busy=header.id)
            state = await client.receive(RequestState)
            assert (state.id, state.state) == (header.id, "dropped")
            assert await client.request() == header
            await client.reply(header, LIKE)
            assert (await it.server).round == 0

    run(main)


def test_the_program_does_not_wait_for_a_client_that_was_refused_in_this_round_before_a_crash(tmp_path, identities):
    async def first(server):
        await connected(server, 0)
        server.ask([0], request(0))
        server.refuse(await server.reply(), "a trial")

    async def act(server):
        await connected(server, 0)
        server.ask([0], request(0))
        return await server.reply(), await server.reply()

    async def main() -> None:
        async with stage(tmp_path, identities, first) as it, ScriptedClient(it, 0) as client:
            await client.connect()
            await client.reply(await client.request(), LIKE)
            await it.server
        async with stage(tmp_path, identities, act) as it, ScriptedClient(it, 0) as client:
            await client.connect()
            assert await it.server == (ClientFailure(0, 0, "it has already replied in this round"), None)

    run(main)


def test_a_client_that_failed_is_sent_the_same_request_again(tmp_path, identities):
    async def act(server):
        await connected(server, 0)
        server.ask([0], request(0))
        failure = await server.reply()
        server.ask([0], request(0))
        return failure, await server.reply()

    async def main() -> None:
        async with stage(tmp_path, identities, act) as it, ScriptedClient(it, 0) as client:
            await client.connect()
            header = await client.request()
            await client.send(Failed(id=header.id, why="out of memory"))
            repeated = await client.request()
            assert repeated == header
            await client.reply(repeated, LIKE)
            failure, reply = await it.server
            assert failure.why == "it failed: out of memory"
            assert reply.round == 0

    run(main)


@pytest.mark.integration
def test_waiting_for_a_reply_ends_by_its_timeout_or_when_none_is_expected(tmp_path, identities):
    async def act(server):
        assert await server.reply() is None
        await connected(server, 0)
        server.ask([0], request(0))
        until = server.now() + TIMEOUT
        assert await server.reply(until) is None
        assert until <= server.now() < until + 10
        return True

    async def main() -> None:
        async with stage(tmp_path, identities, act) as it, ScriptedClient(it, 0) as client:
            await client.connect()
            assert await it.server

    run(main)


def test_a_client_that_always_misses_the_round_is_logged(tmp_path, identities):
    async def act(server):
        await connected(server, 0)
        for round in range(4):
            server.ask([0], request(round))
            server.release([0], round)

    async def main() -> None:
        async with stage(tmp_path, identities, act) as it, ScriptedClient(it, 0) as client:
            await client.connect()
            await it.server
            (line,) = [each for each in it.log if "too late" in each]
            assert line.startswith("client 0 `c0` was too late in 3 consecutive rounds")
            assert line.endswith('or set `late = "buffer"`, in [program]')

    run(main)
