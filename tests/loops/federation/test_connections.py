"""The server's rounds and connections in this process, with a stand-in for gRPC's streams."""

from __future__ import annotations

import asyncio
import time
from contextlib import closing, suppress
from dataclasses import astuple
from types import SimpleNamespace

import grpc
import pytest
import torch

from quorate.core.errors import Stopped
from quorate.core.jsonl import read_lines
from quorate.engines.grpc.server_storage import ServerStore
from quorate.loops.federation import session, wire
from quorate.loops.federation.greeting import make_greeting
from quorate.loops.federation.member.model_parts import ModelParts
from quorate.loops.federation.naming import Naming
from quorate.loops.federation.server import connections, rounds, storage
from quorate.loops.federation.server.recorded import read_recorded
from quorate.loops.federation.server.rounds import Rounds
from quorate.loops.federation.server.run_identity import RunIdentity
from quorate.loops.federation.server.server import _create_folder, _describe_status, _train
from quorate.loops.federation.server.steering import rewind
from quorate.loops.federation.server.storage import load_run
from quorate.loops.federation.session import Session
from quorate.loops.federation.setup import Settings
from quorate.network.frames import frame, unframe
from quorate.programs.rounds.coding import as_messages
from quorate.programs.rounds.messages import Farewell, Hello, Packet, Report, Update, Upload
from quorate.programs.rounds.outer_model import OuterModel
from quorate.runs.federation.live_table import run_table
from quorate.sites.loops_monitoring import watch_loops
from quorate.sites.pages.loops import make_page
from tests.loops.federation.scripts import create_plain


async def until(condition):
    async with asyncio.timeout(20):
        while not condition():
            await asyncio.sleep(0.002)


class Stream:
    """A worker that is driven by hand, and the context of its stream."""

    def __init__(self, lab, number, process, **fields):
        self.lab = lab
        self.number = number
        self.headers = []
        self.rejected = self.admitted = None
        self.frames = asyncio.Queue()
        self.read = self.frames.get
        self._session = Session(0, lab.setup.count_bytes(), heartbeat=3600.0)
        self._sequence = 0
        joining = wire.Joining(setup=lab.setup.model_dump(mode="json"), hello=Hello(process=process), **fields)
        for each in (make_greeting(), joining):
            self.frames.put_nowait(frame(each))
        self._writing = asyncio.create_task(self._session.write(self.frames.put))
        self.served = asyncio.create_task(lab.rounds.connections.serve(None, self))

    def auth_context(self):
        return {"x509_pem_cert": [self.number]}

    async def write(self, data):
        message, content = unframe(
            data, (wire.Admitted, wire.Rejected, wire.Released, wire.Alive, wire.Head, wire.Piece)
        )
        if isinstance(message, wire.Rejected):
            self.rejected = message
        elif isinstance(message, wire.Admitted):
            self.admitted = message
        elif not isinstance(message, wire.Released) and (arrival := self._session.read(message, content)):
            self.headers.append(arrival.packet.header)
            if arrival.packet.header.kind == "wants model":
                self.send(Upload(), as_messages(self.lab.model))

    def send(self, header, tensors=None):
        self._session.put(Packet(header, tensors or {}))

    def report(self, step, **fields):
        """Send an update without changes."""
        self._sequence += 1
        self.send(Update(sequence=self._sequence, version=0, step=step, **fields))

    def has(self, **fields):
        return any(all(getattr(each, name, None) == value for name, value in fields.items()) for each in self.headers)


class Lab:
    def __init__(self, folder, store):
        model, optimizer = create_plain()
        parts = ModelParts(model, [optimizer], Settings.from_arguments({"name": "streaming_sgd"}, None, {"steps": 9}))
        self.setup = parts.setup
        self.model = parts.read()
        self.lines = []
        self.clients = [SimpleNamespace(name=f"w{number}", state="active") for number in range(3)]
        registry = SimpleNamespace(clients=self.clients, secrets=())
        identity = SimpleNamespace(
            folder=folder, federation="test", registry=registry, authenticate_client=lambda pem: (pem, None)
        )
        self.rounds = Rounds(folder, store, identity, self.lines.append)
        self.training = asyncio.create_task(self.rounds.train())
        self._processes = 0

    async def join(self, number):
        self._processes += 1
        stream = Stream(self, number, self._processes)
        await until(lambda: stream.served.done() or stream.has(kind="welcome"))
        return stream

    def list_states(self):
        return [each.state for each in self.rounds.connections.describe()]


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that calls a coroutine with a `Lab`, stops the server, and returns the stored run."""
    monkeypatch.setattr("quorate.programs.rounds.server.RETURN_SECONDS", 0.05)
    _create_folder(tmp_path)

    async def serve(function):
        with closing(ServerStore(tmp_path / "federation")) as store:
            lab = Lab(tmp_path, store)
            await function(lab)
            lab.rounds.stopped = Stopped("stop")
            with suppress(Stopped):
                await lab.training
            await lab.rounds.close()
            return load_run(store)

    return lambda function: asyncio.run(serve(function))


@pytest.mark.integration
def test_a_stopped_server_stores_its_newest_round_and_its_clock_continues(run):
    async def train(lab, step):
        worker = await lab.join(0)
        worker.report(step)
        await until(lambda: worker.has(kind="result", step=step))
        await asyncio.sleep(0.3 * (step == 2))
        worker.report(step + 1)
        await until(lambda: worker.has(kind="result", step=step + 1))

    first = run(lambda lab: train(lab, 2))
    second = run(lambda lab: train(lab, 5))
    assert (first.record.step, second.record.step) == (3, 6)
    assert second.seconds > first.seconds > 0.3


@pytest.mark.integration
def test_a_new_process_replaces_the_old_one_and_can_be_revoked(run):
    async def test(lab):
        old = await lab.join(0)
        other = await lab.join(1)
        new = await lab.join(0)
        await old.served
        assert "another process" in old.rejected.why
        new.report(1)
        other.frames.put_nowait(grpc.aio.EOF)
        await until(lambda: new.has(kind="result") and other.served.done())
        assert lab.list_states() == ["asked", "away", "never seen"]
        lab.clients[0].state = "revoked"
        lab.rounds.connections.disconnect_revoked()
        await until(new.served.done)
        assert new.rejected.is_final

    run(test)


@pytest.mark.integration
def test_a_worker_that_breaks_the_protocol_too_often_is_excluded(run):
    async def test(lab):
        for _ in range(wire.TIMEOUTS.max_protocol_violations):
            worker = await lab.join(0)
            assert worker.rejected is None
            worker.send(Update(sequence=1, version=0, step=1), {"other": (torch.zeros(1),)})
            await until(worker.served.done)
            assert "an unexpected tensor" in worker.rejected.why or worker.rejected.is_final
        assert "it is excluded" in (await lab.join(0)).rejected.why
        assert lab.list_states()[0] == "shut out"

    run(test)


@pytest.mark.integration
def test_only_a_silent_worker_is_disconnected(run, monkeypatch):
    async def test(lab):
        silent, alive = [await lab.join(number) for number in range(2)]
        later = SimpleNamespace(monotonic=lambda: time.monotonic() + 2 * wire.TIMEOUTS.keepalive)
        monkeypatch.setattr(connections, "time", later)
        monkeypatch.setattr(connections, "_TICK", 0.01)
        alive.frames.put_nowait(frame(wire.Alive()))
        await until(alive.frames.empty)
        watching = asyncio.create_task(lab.rounds.connections.disconnect_silent())
        await until(silent.served.done)
        watching.cancel()
        assert not silent.rejected.is_final
        assert lab.list_states()[:2] == ["away", "asked"]

    run(test)


@pytest.mark.integration
def test_the_last_model_is_stored_at_once_and_waits_for_an_absent_worker(run):
    async def test(lab):
        first, absent = [await lab.join(number) for number in range(2)]
        absent.frames.put_nowait(grpc.aio.EOF)
        await absent.served
        first.report(9, has_ended=True, is_done=True)
        await lab.training
        assert load_run(lab.rounds._writer._store).record.is_over
        delivering = asyncio.create_task(lab.rounds.deliver_last_model())
        first.send(Farewell())
        await first.served
        await asyncio.sleep(0.3)
        assert not delivering.done()
        returned = await lab.join(1)
        assert returned.has(is_last=True)
        returned.send(Farewell())
        await until(delivering.done)

    run(test)


@pytest.mark.integration
def test_an_idle_server_stores_its_last_round(run, monkeypatch):
    async def test(lab):
        worker = await lab.join(0)
        worker.report(1)
        await until(lambda: worker.has(kind="result") and lab.rounds._writer._writing is None)
        monkeypatch.setattr(storage, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + 100))
        await until(lambda: lab.rounds._writer._version == 1)

    run(test)


@pytest.mark.integration
def test_the_next_worker_decides_the_setup_only_if_the_run_has_no_model_yet(run):
    async def test(lab):
        first = lab.setup
        lab.setup = first.model_copy(update={"settings": first.settings.model_copy(update={"workers": 2})})
        early = Stream(lab, 0, 99)
        await until(lambda: any("has joined" in line for line in lab.lines))
        early.frames.put_nowait(grpc.aio.EOF)
        await until(lambda: lab.rounds.connections.setup is None)
        other, lab.setup = lab.setup, first
        worker = await lab.join(0)
        assert worker.rejected is None
        worker.frames.put_nowait(grpc.aio.EOF)
        await until(lambda: sum("has left" in line for line in lab.lines) == 2)
        await asyncio.sleep(0.01)
        lab.setup = other
        refused = await lab.join(1)
        assert (refused.rejected.why, refused.rejected.is_final) == ("its `workers` is 2, but the run's is 1", True)
        assert lab.list_states()[1] == "refused"

    run(test)


def test_a_slow_upload_and_a_suspended_server_disconnect_nobody(run, monkeypatch):
    async def look(lab, suspended=0.0):
        pauses = [suspended]

        async def sleep(_):
            return pauses.pop()

        monkeypatch.setattr(connections, "sleep_and_measure_stall", sleep)
        with suppress(IndexError):
            await lab.rounds.connections.disconnect_silent()

    async def test(lab):
        worker = await lab.join(0)
        connection = lab.rounds.connections.peers[0].connection
        clock = SimpleNamespace(ahead=100.0, monotonic=lambda: time.monotonic() + clock.ahead)
        monkeypatch.setattr(connections, "time", clock)
        await look(lab, suspended=100.0)
        head, piece, *_ = wire.iterate_frames(Packet(Upload(), {"parameters": (torch.zeros(1 << 16),)}))
        monkeypatch.setattr(session, "time", clock)
        for each in (head, piece):
            clock.ahead += 50
            worker.frames.put_nowait(each)
            await until(lambda: lab.list_states()[0] == "sending" and worker.frames.empty())
        clock.ahead += 350
        await look(lab)
        assert not connection.closed.done()
        clock.ahead += 100
        await look(lab)
        assert connection.closed.done()

    run(test)


def test_a_first_model_that_is_not_finite_is_refused(run):
    async def test(lab):
        lab.model["parameters"][3] = torch.inf
        assert "not finite" in (await lab.join(0)).rejected.why

    assert run(test) is None


def test_a_round_that_fails_is_not_stored(run, monkeypatch):
    def fail(self, *_):
        self.tensors["parameters"].zero_()
        raise MemoryError

    async def test(lab):
        worker = await lab.join(0)
        worker.report(1)
        await until(lambda: worker.has(kind="result"))
        monkeypatch.setattr(OuterModel, "update", fail)
        worker.report(2)
        with pytest.raises(MemoryError):
            await lab.training
        lab.training = asyncio.sleep(0)

    assert run(test).state["model"]["parameters"].any()


@pytest.mark.integration
def test_joins_and_departures_are_recorded_and_the_status_counts_rounds_and_bytes(run, tmp_path):
    async def test(lab):
        worker, other = [await lab.join(number) for number in range(2)]
        other.frames.put_nowait(grpc.aio.EOF)
        await other.served
        change = {"1.0": (torch.zeros(3, dtype=torch.uint8), torch.ones(1, 1, dtype=torch.float64))}
        worker.send(Update(sequence=1, version=0, step=1, made=1, fragments=(1,)), change)
        await until(lambda: worker.has(kind="result"))
        status = _describe_status(lab.rounds, "run")
        assert astuple(status)[1:4] == ("running", 1, 9)
        assert [each.rounds for each in status.clients] == [1, 0, 0]
        assert status.clients[0].bytes_up > lab.setup.count_bytes()
        assert status.clients[1].bytes_up < lab.setup.count_bytes()

    assert run(test).record.workers == [1]
    events = [{"step": 0, "joined": "w0"}, {"step": 0, "joined": "w1"}, {"step": 0, "left": "w1"}]
    assert read_lines(tmp_path / "events.jsonl")[:3] == events


@pytest.mark.integration
def test_a_restarted_server_keeps_the_last_model_for_a_minute(run, monkeypatch):
    async def end(lab):
        (await lab.join(0)).report(9, has_ended=True, is_done=True)
        await lab.training

    async def wait(lab):
        delivering = asyncio.create_task(lab.rounds.deliver_last_model())
        await asyncio.sleep(0.05)
        assert not delivering.done()
        monkeypatch.setattr(rounds, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + 60))
        await until(delivering.done)

    run(end)
    run(wait)


@pytest.mark.integration
def test_all_displays_follow_a_run_that_hangs_loses_its_worker_and_is_rewound(run, tmp_path):
    values = {"Acc@1": 1.0, "Acc_1": 2.0, "<b>[red]损失": 3.0}

    async def test(lab):
        def query():
            return _describe_status(lab.rounds, "run")

        watched = watch_loops(query)
        assert not watched.problem()
        worker = await lab.join(0)
        worker.report(1, report=Report(steps=1, seconds=1, waited=0, values=values))
        await until(lambda: worker.has(kind="result"))
        assert not watched.problem()
        lab.rounds.note_problem(1, "stalled", "hangs")
        assert watched.problem() == "no connected worker makes steps"
        lab.rounds.note_recovery(1)
        assert not watched.problem()
        worker.frames.put_nowait(grpc.aio.EOF)
        await until(lambda: lab.rounds.connections.is_empty and not query().training.steps_per_second)
        assert watched.problem() == "no worker is connected"
        metrics = {each.name: each.values for each in watched.metrics()}
        assert metrics["steps_per_second"] == metrics["workers"] == {"": 0}
        assert metrics["worker_steps_per_second"] == {"w0": 0}
        assert metrics["seconds_left"] == metrics["waiting_share"] == {}
        assert (metrics["logged"], metrics["logged_step"]) == (values, dict.fromkeys(values, 1))
        _, page = make_page(tmp_path, query).show()
        assert all(each in page for each in ("no worker is connected", "&lt;b&gt;[red]损失", "3 (step 1)"))
        assert any("<b>[red]损失 3 (step 1)" in str(each) for each in run_table(query()).columns[1].cells)

    run(test)
    rewind(tmp_path, 0)
    assert read_recorded(tmp_path).step == 0


def test_another_optimizer_is_shown_while_its_worker_is_connected(run, monkeypatch):
    monkeypatch.setattr("quorate.loops.federation.setup.compare_optimizers", lambda run, own: "has Adam")

    async def test(lab):
        worker = await lab.join(0)
        lab.rounds.note_problem(1, "stalled", "hangs")
        lab.rounds.note_recovery(1)
        assert lab.rounds.connections.describe()[0].problem == "it has Adam"
        worker.frames.put_nowait(grpc.aio.EOF)
        await until(lambda: not lab.rounds.connections.describe()[0].problem)

    run(test)


@pytest.mark.integration
def test_a_worker_of_another_run_neither_decides_the_setup_nor_evicts_another(run):
    async def refuse(lab):
        leftover = Stream(lab, 0, 99, run=wire.RunClaim(name="earlier", folder="id:named"))
        await until(leftover.served.done)
        return leftover.rejected.is_final

    async def test(lab):
        assert not await refuse(lab)
        assert lab.rounds.connections.setup is None
        worker = await lab.join(0)
        assert await refuse(lab)
        assert not worker.served.done()

    run(test)


@pytest.mark.integration
def test_a_large_upload_waits_for_its_worker_after_a_break(run):
    async def test(lab):
        worker = await lab.join(0)
        head, piece, *_ = wire.iterate_frames(Packet(Upload(), {"parameters": (torch.zeros(1 << 18),)}))
        for each in (head, piece, grpc.aio.EOF):
            worker.frames.put_nowait(each)
        await worker.served
        again = Stream(lab, 0, 1, session=worker.admitted.session, position=(len(worker.headers), None))
        await until(lambda: again.admitted)
        assert again.admitted.position == (1, 1 << 16)
        assert not any("has left" in each for each in lab.lines)

    run(test)


@pytest.mark.integration
def test_a_later_worker_completes_the_names_that_an_earlier_version_has_not_stored(run):
    async def join(lab, changes):
        lab.setup = lab.setup.model_copy(update=changes)
        await lab.join(0)

    naming = Naming(aliases={"tied": "0.weight"})
    assert run(lambda lab: join(lab, {"optimizers": {}})).setup.lacks_naming
    assert run(lambda lab: join(lab, {"naming": naming})).setup.naming == naming


@pytest.mark.integration
def test_a_finished_run_is_not_taken_for_a_lost_one(run, tmp_path):
    async def test(lab):
        worker = await lab.join(0)
        worker.report(9, has_ended=True, is_done=True)
        await lab.training
        worker.send(Farewell())
        await _train(lab.rounds, tmp_path, print)
        assert RunIdentity(tmp_path, tmp_path, "next", print).judge(worker.admitted.run, 7).is_final

    run(test)
