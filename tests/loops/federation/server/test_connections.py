"""Admission, sessions and timeouts on a virtual clock, without any rounds."""

from __future__ import annotations

import asyncio

import pytest
import torch

from quorate.core.version import VERSION
from quorate.engines.grpc import protocol
from quorate.loops.federation import wire
from quorate.loops.federation.preparation.server import Preparations
from quorate.loops.federation.server import connections, enrolment
from quorate.loops.federation.server.run_identity import RunIdentity
from quorate.network.frames import frame
from quorate.network.identity.shared_secrets import Enrolled
from quorate.programs.rounds.messages import Call, Hello, Packet, Upload
from quorate.training.architecture.description import describe_architecture
from tests.loops.federation.server.stand_ins import (
    AUDITED,
    AUDITOR,
    MASKED,
    Identity,
    change,
    connect,
    make_setup,
    settle,
)

OF_0_9 = protocol.Hello(protocol=1, configuration={"own loop": "5"}, facts={})
OTHER_RUN = wire.RunClaim(name="other", folder="gone")
LARGE = Packet(Upload(), {"parameters": (torch.zeros(1 << 18),)})
SMALL = Packet(Upload(), {"parameters": (torch.zeros(4),)})


@pytest.fixture
def lines():
    return []


@pytest.fixture
def server(tmp_path, lines):
    run = RunIdentity(tmp_path, tmp_path / "run", "id", lines.append)
    run.note_training(7)
    preparations = Preparations(tmp_path, "run", lambda: False, lines.append)
    return connections.Connections(Identity(tmp_path), run, None, preparations, lines.append)


async def begin_upload(stream, packet=LARGE):
    await stream.send_frames(next(wire.iterate_frames(packet)))


def list_events(server):
    return [each.content and type(each.content).__name__ for each in server.events]


def make_setup_with(layer):
    model = torch.nn.Sequential(torch.nn.Linear(1, 1), layer, torch.nn.Linear(1, 1))
    return change(make_setup(), architecture=describe_architecture(model, list(model.parameters()), True))


async def test_models_are_compared_with_the_first_one_that_is_described(server):
    server.setup = make_setup()  # as 0.8 has stored it
    first = await connect(server, "ben", make_setup_with(torch.nn.Identity()))
    assert first.admitted.warning == ""
    other = await connect(server, "carl", make_setup_with(torch.nn.Tanh()))
    assert other.last.is_final
    assert "the activation tanh before `2`" in other.last.why
    tolerated = await connect(server, "carl", make_setup_with(torch.nn.Dropout(0.5)))
    assert tolerated.admitted.warning.startswith("has the dropout 0.5 before `2`")


async def test_a_worker_learns_its_run_and_how_its_optimizer_differs(server):
    first = await connect(server)
    other = await connect(server, "ben", change(make_setup(), optimizers={"optimizer": "Adam"}))
    assert first.admitted.run == wire.RunClaim(name="run", folder="id")
    assert (first.admitted.position, first.admitted.warning) == (None, "")
    assert other.admitted.warning == "has the optimizer Adam, where the run has SGD"
    assert not other.admitted.differs_only_in_rates
    assert server.setup == make_setup()
    server.count_violation(server.peers[1], "nonsense")
    assert [each.problem for each in server.describe()] == [
        "",
        f"it has sent nonsense; it {other.admitted.warning}",
        "",
    ]


async def test_an_idle_worker_gets_heartbeats_until_the_server_stops(server):
    stream = await connect(server)
    server.describe()  # which adds the workers that were never seen
    await asyncio.sleep(6)
    server.announce_stop()
    await settle()
    assert stream.written[1:] == [frame(wire.Alive()), frame(wire.Stopping())]


@pytest.mark.parametrize("name", ["anna", "secret", "member"])
async def test_a_worker_of_another_protocol_is_refused_before_it_gets_a_place(server, lines, name, monkeypatch):
    monkeypatch.setattr(connections, "find_secret", lambda _, pem: {b"secret": "fleet"}.get(pem))
    monkeypatch.setattr(connections, "is_unlisted_member", lambda *_: True)
    for _ in range(2):
        refusal = (await connect(server, name, greeting=OF_0_9, number=0)).last
        assert refusal.is_final
        assert f"quorate 0.9 or earlier (protocol 1), but the server runs quorate {VERSION}" in refusal.why
    assert [each.endswith(refusal.why) for each in lines] == [True]
    assert (server.setup, list_events(server)) == (None, [])


@pytest.mark.parametrize("name", ["anna", "stranger", "secret"])
async def test_a_refusal_has_the_form_that_its_client_reads(server, name, monkeypatch):
    monkeypatch.setattr(connections, "find_secret", lambda _, pem: {b"secret": "fleet"}.get(pem))
    of_recipe = await connect(server, name, greeting=protocol.make_hello({}, {"recipe": "hash"}))
    of_loop = await connect(server, name, run=OTHER_RUN)
    assert isinstance(of_recipe.last, protocol.Refusal)
    assert of_loop.last.is_final


async def test_a_worker_of_another_run_is_shown_as_refused_unless_it_has_this_runs_model(server):
    await connect(server, run=OTHER_RUN)
    await connect(server, "ben", hello=Hello(process=1, training=7), run=OTHER_RUN)
    assert [each.state for each in server.describe()] == ["refused", "asked", "never seen"]


async def test_a_member_with_an_outdated_number_is_told_its_place(server):
    outdated = await connect(server, "ben", number=0)
    assert outdated.last == wire.Enrolled(number=1, name="ben", certificate="ben")
    assert (await connect(server, "ben", number=1)).admitted


async def test_an_unlisted_member_gets_a_place_only_in_its_own_run(server, lines, monkeypatch):
    monkeypatch.setattr(connections, "is_unlisted_member", lambda *_: True)
    monkeypatch.setattr(enrolment, "restore_member", lambda folder, pem, absent: Enrolled(3, "gpu-1", pem))
    own = await connect(server, "member", hello=Hello(process=1, training=7), number=0, run=OTHER_RUN)
    assert own.last == wire.Enrolled(number=3, name="gpu-1", certificate="member")
    without_number = await connect(server, "member")
    assert without_number.last == wire.Rejected(why="it is not invited", is_final=True)
    other = await connect(server, "member", number=0, run=OTHER_RUN)
    assert lines == [f"a running worker was refused: {other.last.why}"]


async def test_the_auditor_waits_for_the_first_worker_and_takes_its_settings(server):
    hello = Hello(process=1, auditor=AUDITOR["key"])
    assert not (await connect(server, "carl", hello=hello)).last.is_final
    await connect(server, setup=make_setup(**AUDITED))
    assert (await connect(server, "carl", hello=hello)).admitted
    assert server.setup == make_setup(**AUDITED)


async def test_a_first_worker_without_a_key_for_masks_does_not_decide_the_setup(server):
    stream = await connect(server, setup=make_setup(**MASKED))
    assert "no valid key" in stream.last.why
    assert server.setup is None


async def test_a_packet_is_announced_by_its_header_and_a_break_ends_a_small_transfer(server):
    stream = await connect(server)
    await stream.send(*SMALL)
    await begin_upload(stream, SMALL)
    assert server.describe()[0].state == "sending"
    await stream.cut()
    assert list_events(server) == ["Hello", "Upload", "Arrival", "Upload", None]
    assert server.is_empty


async def test_an_invalid_frame_ends_even_a_large_transfer(server):
    stream = await connect(server)
    await begin_upload(stream)
    await begin_upload(stream)
    assert "wrong order" in stream.last.why
    assert server.is_empty


async def test_a_session_continues_although_the_server_has_not_noticed_the_break(server):
    old = await connect(server)
    await old.send(*SMALL)
    for packet in (Packet(Call(step=4)), SMALL):
        server.peers[0].connection.session.put(packet)
    await settle()
    new = await connect(server, session=old.admitted.session, position=(1, None))
    assert new.admitted == change(old.admitted, position=wire.Position(1, None))
    assert new.kinds == ["upload"]
    assert (old.served.done(), old.last) == (True, None)
    assert list_events(server) == ["Hello", "Upload", "Arrival"]
    assert server.traffic.down == sum(map(len, old.written[1:] + new.written[1:]))


@pytest.mark.parametrize(("offset", "packets"), [(1, 0), (0, 5)])
async def test_an_unknown_session_or_position_begins_a_new_session(server, offset, packets):
    old = await connect(server)
    new = await connect(server, session=old.admitted.session + offset, position=(packets, None))
    assert new.admitted.position is None
    assert list_events(server) == ["Hello", "Hello", None]
    assert server.describe()[0].state == "asked"


# Two heartbeats of 5 seconds; `stall` of 30 seconds within a packet; 30 more for the return to a large transfer.
@pytest.mark.parametrize(("case", "seconds"), [("idle", 10), ("upload", 60), ("download", 60), ("break", 30)])
async def test_the_timeout_of_a_silent_worker_depends_on_its_transfer(server, clock, case, seconds):
    stream = await connect(server)
    if case == "download":
        server.peers[0].connection.session.put(LARGE)
    elif case != "idle":
        await begin_upload(stream)
    if case == "break":
        clock.now += 20
        await stream.cut()
        assert server.describe()[0].state == "away"
    clock.now += seconds - 1
    watching = asyncio.create_task(server.disconnect_silent())
    await asyncio.sleep(0.75)
    assert not server.is_empty
    await asyncio.sleep(1)
    assert server.is_empty
    watching.cancel()


async def test_a_second_eviction_needs_five_minutes_or_a_broken_stream(server, clock):
    for process in (1, 2):
        assert (await connect(server, hello=Hello(process=process))).admitted
    clock.now += 299
    assert not (await connect(server, hello=Hello(process=3))).last.is_final
    clock.now += 2
    stream = await connect(server, hello=Hello(process=3))
    assert stream.admitted
    await begin_upload(stream)
    await stream.cut()
    assert (await connect(server, hello=Hello(process=4))).admitted


async def test_the_server_waits_for_last_messages_only_when_all_sessions_have_ended(server, clock):
    await server.wait_for_streams()
    stream = await connect(server)
    server.describe()  # which adds the workers that were never seen
    began = clock.now
    await server.wait_for_streams()
    assert clock.now == began
    server.announce_stop()
    await server.wait_for_streams()
    assert stream.last == wire.Stopping()
