from __future__ import annotations

import asyncio
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from types import SimpleNamespace

import pytest
import typer

from quorate.cli import federation
from quorate.core.errors import Stopped
from quorate.engines.grpc.control_plane import ClientStatus, Status
from quorate.engines.grpc.server_storage import ServerStore
from quorate.engines.grpc.training_status import TrainingStatus
from quorate.loops.federation import wire
from quorate.loops.federation.server import server
from quorate.loops.federation.server.run_identity import RunIdentity
from quorate.loops.federation.server.storage import STORE, commit
from quorate.programs.rounds.messages import Pace
from quorate.runs import run_folder
from tests.loops.federation.server.stand_ins import Identity, connect, make_saved, settle


def describe(saved, training, states=()):
    """Return the status of a run with a worker in each state, of which all but the last have trained."""
    clients = [ClientStatus(number, str(number), each, None, 0, 0, 0, 0) for number, each in enumerate(states)]
    workers = {each.name: TrainingStatus(3) for each in clients[:-1]}
    progress = SimpleNamespace(seconds=9.0, describe_run=lambda: training, describe_worker=workers.get)
    connections = SimpleNamespace(describe=lambda: clients)
    rounds = SimpleNamespace(saved=saved, stopped=None, progress=progress, connections=connections)
    return server._describe_status(rounds, "id")


@pytest.mark.parametrize(
    ("training", "rounds", "seconds"),
    [
        (TrainingStatus(12, 101, 2.0), 3 + 23, 44.5),  # 89 steps are left, in rounds of 4
        (TrainingStatus(12, 100, 0.0), 3 + 22, None),
        (TrainingStatus(12, None, 2.0), None, None),
        (TrainingStatus(0, 100), None, None),
    ],
)
def test_the_status_forecasts_the_rounds_and_the_time(training, rounds, seconds):
    saved = make_saved(12, pace=Pace(period=4, fragments=2))
    assert describe(saved, training) == Status("id", "running", 3, rounds, 9, seconds, None, (), training=training)


@pytest.mark.parametrize("saved", [None, make_saved(12)])
def test_a_worker_of_an_earlier_server_is_away(saved):
    status = describe(saved, TrainingStatus(12), ["asked", "never seen", "never seen"])
    assert [each.state for each in status.clients] == ["asked", "away", "never seen"]
    assert (status.training.step, status.clients[1].training.step) == (12, 3)


def test_after_the_last_round_workers_wait_or_have_ended():
    states = ["asked", "sending", "never seen", "shut out"]
    status = describe(make_saved(100, is_over=True), TrainingStatus(100, 100, 0.0), states)
    assert (status.state, status.rounds, status.eta) == ("over", 25, 0)
    assert [each.state for each in status.clients] == ["waiting", "waiting", "ended", "shut out"]


def test_a_run_that_has_ended_early_writes_its_model_and_exits_with_3(tmp_path, monkeypatch, capsys):
    saved = make_saved(20, is_over=True, early_end="the run has ended after only 20 of its 100 steps")
    server._create_folder(tmp_path)
    with closing(ServerStore(tmp_path / STORE)) as store:
        commit(store, saved)
    server._write_result(saved, tmp_path)
    monkeypatch.setattr(server.ServerIdentity, "load", lambda _: None)
    monkeypatch.setattr(server, "serve", lambda *_: run_folder.recorded_result(tmp_path))
    with pytest.raises(typer.Exit) as caught:
        federation._serve_loops(tmp_path, tmp_path, None, None, as_json=False)
    assert caught.value.exit_code == 3
    assert "only 20 of its 100 steps" in capsys.readouterr().out
    assert (tmp_path / "parameters.safetensors").exists()


@pytest.fixture
def interrupts():
    """The signals that the process's own handler of Ctrl-C has got."""
    received = []
    previous = signal.signal(signal.SIGINT, lambda number, _: received.append(number))
    yield received
    signal.signal(signal.SIGINT, previous)


def test_ctrl_c_stops_the_run_before_its_usual_effect(interrupts):
    with server._on_ctrl_c(lambda: interrupts.append("stop")):
        signal.raise_signal(signal.SIGINT)
    signal.raise_signal(signal.SIGINT)
    assert interrupts == ["stop", signal.SIGINT, signal.SIGINT]


@pytest.mark.usefixtures("interrupts")
def test_ctrl_c_is_left_alone_in_a_thread_and_where_it_is_ignored():
    def find_handler():
        with server._on_ctrl_c(print):
            return signal.getsignal(signal.SIGINT)

    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(find_handler).result() is signal.getsignal(signal.SIGINT)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    assert find_handler() is signal.SIG_IGN


@pytest.mark.usefixtures("interrupts")
@pytest.mark.parametrize("by_operator", [False, True])
async def test_only_an_operators_stop_keeps_workers_from_continuing_elsewhere(tmp_path, monkeypatch, by_operator):
    port = SimpleNamespace(resolve_addresses=lambda _: (None, None))

    def listen(serve, *_, may_grow):
        port.serve = serve
        return nullcontext()

    monkeypatch.setattr(server, "listening", listen)
    monkeypatch.setattr(server, "control_port", lambda *_: nullcontext())
    monkeypatch.setattr(server, "listening_log", lambda *_: print)
    with closing(ServerStore(tmp_path / "federation")) as store:
        serving = asyncio.create_task(server._serve(store, Identity(tmp_path), tmp_path, port, print, nullcontext))
        await settle()
        worker = await connect(port)
        if by_operator:
            signal.raise_signal(signal.SIGINT)
        else:
            serving.cancel()
        with pytest.raises((Stopped, asyncio.CancelledError)):
            await asyncio.wait_for(serving, 5)
    assert isinstance(worker.last, wire.Stopping) == by_operator
    refusal = RunIdentity(tmp_path, tmp_path, "next", print).judge(worker.admitted.run, 7)
    assert (refusal is not None) == by_operator
