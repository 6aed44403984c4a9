"""What the server records of its workers, and how long it waits for them, on a virtual clock."""

from __future__ import annotations

import asyncio
from contextlib import closing
from types import SimpleNamespace

import pytest
import torch

from quorate.core.jsonl import read_lines
from quorate.engines.grpc.server_storage import ServerStore
from quorate.loops.federation import wire
from quorate.loops.federation.server.rounds import Rounds
from quorate.loops.federation.server.server import _create_folder
from quorate.loops.federation.server.storage import STORE, commit, load_run
from quorate.programs.rounds.coding import as_messages
from quorate.programs.rounds.messages import Farewell, Hello, Report, Update, Upload
from quorate.programs.rounds.record import Summary
from tests.loops.federation.server.stand_ins import (
    AUDITED,
    AUDITOR,
    Identity,
    change,
    connect,
    make_model,
    make_saved,
    make_setup,
)

OF_AUDITOR = Hello(process=1, auditor=AUDITOR["key"])


class Run:
    def __init__(self, where, store, clock):
        self.where = where
        self.store = store
        self.clock = clock
        self.identity = Identity(where)
        self.lines = []

    def start(self, saved=None, setup=None, phase=Rounds.train):
        self.setup = setup or make_setup()
        if saved is not None:
            commit(self.store, saved._replace(setup=self.setup))
        self.rounds = Rounds(self.where, self.store, self.identity, self.lines.append)
        self.task = asyncio.create_task(phase(self.rounds))

    async def join(self, name="anna", hello=None, **changes):
        return await connect(self.rounds.connections, name, change(self.setup, **changes), hello)

    async def wait(self, seconds):
        self.clock.now += seconds - 0.25
        await asyncio.sleep(0.25)

    def read(self, name):
        return read_lines(self.where / f"{name}.jsonl")


@pytest.fixture
def run(tmp_path, clock):
    _create_folder(tmp_path)
    with closing(ServerStore(tmp_path / STORE)) as store:
        run = Run(tmp_path, store, clock)
        yield run
    assert run.task.cancelled() or run.task.exception() is None


@pytest.mark.parametrize(("invited", "secrets"), [(3, [1]), (1, [1, 2])])
async def test_a_new_run_begins_at_once_when_all_places_are_taken(run, invited, secrets):
    registry = run.identity.registry
    for each in registry.clients[invited:]:
        each.state = "revoked"
    registry.secrets = [SimpleNamespace(members=each, state="active") for each in secrets]
    registry.secrets.append(SimpleNamespace(members=5, state="revoked"))
    run.start()
    first = await run.join()
    await run.join("ben")
    assert first.kinds == []
    await run.join("carl")
    assert first.kinds == ["wants model"]


@pytest.mark.parametrize("step", [0, 12])
async def test_the_first_model_starts_the_clock_and_tells_whether_the_run_was_lost(run, step):
    run.start(setup=make_setup(**AUDITED))
    state = {"training": 7, "version": step // 4, "step": step}
    worker = await run.join(hello=Hello(process=1, **state))
    await run.wait(40)
    await worker.send(Upload(**state), as_messages(make_model()))
    await run.wait(3)
    assert run.rounds.progress.seconds == pytest.approx(3, abs=0.01)
    assert (run.rounds.run._training, run.rounds.progress.describe_run().step) == (7, step)
    assert any("the auditor `carl` replays" in each for each in run.lines)
    assert any("the lost run" in each for each in run.lines) == bool(step)
    assert [each["step"] for each in run.read("events") if "note" in each] == [12] * bool(step)


async def test_a_restarted_server_continues_the_stored_run_and_names_another_optimizer(run):
    run.start(make_saved(12))
    assert run.rounds.run._training == 7
    await run.join(optimizers={"optimizer": "Adam"})
    assert run.read("events") == [
        {"step": 12, "note": "the server has started again"},
        {"step": 12, "joined": "anna"},
        {"step": 12, "differs": "anna", "text": "`anna` has the optimizer Adam, where the run has SGD"},
    ]
    assert run.rounds.connections.describe()[0].problem == "it has the optimizer Adam, where the run has SGD"


async def test_a_completed_setup_is_stored_at_once_and_stays_after_a_round(run):
    run.start(make_saved(12), change(make_setup(), optimizers={}))
    await run.wait(0.25)
    worker = await run.join(optimizers={"optimizer": "SGD"})
    assert load_run(run.store).setup == make_setup()
    await worker.send(Update(sequence=1, version=3, step=16))
    assert (run.rounds.saved.setup, run.rounds.saved.record.step) == (make_setup(), 16)


async def test_a_worker_that_completes_the_setup_counts_with_those_that_wait(run):
    run.start(setup=make_setup(workers=2))
    first = await run.join(optimizers={})
    await run.wait(40)
    await run.join("ben")
    assert first.kinds == ["wants model"]


async def test_a_round_is_recorded_with_its_workers_report_and_traffic(run):
    run.start(make_saved(12))
    worker = await run.join()
    peer = run.rounds.connections.peers[0]
    downloaded = peer.bytes_down
    report = Report(steps=4, seconds=2, waited=0, values={"loss": 0.5})
    update = Update(sequence=1, version=3, step=16, made=4, fragments=(0,), report=report)
    await worker.send(update, {"0.0": (torch.ones(64),)})
    (line,) = run.read("metrics")
    assert (line["worker_steps"], line["workers"]) == ({"anna": 4}, 1)
    assert (line["worker/anna/bytes_up"], line["worker/anna/bytes_down"]) == (peer.bytes_up, downloaded)
    assert run.rounds.progress.describe_run().format_value("loss") == "0.5 (step 16)"


async def test_means_under_masks_are_recorded_at_their_step_at_the_latest_when_the_server_closes(run):
    run.start(make_saved(12))
    saved = make_saved(16)
    run.rounds.note_model(saved.record, saved.state, Summary({}, [], {"loss": 0.5}))
    run.rounds.note_values({"val": 0.75})
    await run.rounds.close()
    status = run.rounds.progress.describe_run()
    assert (status.values, status.value_steps) == ({"loss": 0.5, "val": 0.75}, {"loss": 16, "val": 16})


async def test_a_run_with_too_few_workers_for_its_aggregator_is_recorded_as_halted(run):
    run.start(make_saved(12), make_setup(aggregator="median"))
    await run.join()
    await run.wait(31)
    assert [(each["workers"], each["steps_per_second"]) for each in run.read("metrics")] == [(1, 0)]


async def test_neither_the_auditor_nor_a_stalled_or_absent_worker_keeps_the_run_going(run):
    def is_halted():
        return run.rounds.progress.describe_run().steps_per_second == 0

    run.start(make_saved(12), make_setup(**AUDITED))
    await run.join("carl", OF_AUDITOR)
    assert run.lines[1:3] == ["`carl` is the auditor", "step 12: `carl` has joined; workers now: 0"]
    assert is_halted()
    worker = await run.join()
    assert not is_halted()
    run.rounds.note_problem(1, "stalled", "hangs")
    assert is_halted()
    run.rounds.note_recovery(1)
    assert not is_halted()
    await worker.cut()
    assert is_halted()
    run.rounds.note_problem(1, "fault", "has sent NaN")
    assert run.lines[-1] == "step 12: `anna` has sent NaN"


async def test_an_excluded_worker_is_rejected_for_good(run):
    run.start(make_saved(12, excluded=[2]), make_setup(**AUDITED))
    cheat = await run.join("ben")
    assert (cheat.kinds, cheat.last.is_final) == ([], True)
    assert run.rounds.connections.describe()[1].state == "shut out"


@pytest.mark.parametrize(("stays", "seconds"), [(False, 60), (True, 1800)])
async def test_the_server_waits_longer_for_a_script_that_validates_than_for_one_that_hangs(run, stays, seconds):
    run.start(make_saved(100, is_over=True, workers=[1, 2]), make_setup(**AUDITED), Rounds.deliver_last_model)
    worker = await run.join()
    await run.join("ben")
    await run.join("carl", OF_AUDITOR)
    await worker.send(Farewell(stays=stays))
    assert isinstance(worker.last, wire.Released) != stays
    await run.wait(seconds - 1)
    assert not run.task.done()
    await run.wait(2)
    assert run.task.result() is None
    assert [each.split()[0] for each in run.lines if "has not confirmed" in each] == ["`ben`"]


async def test_a_worker_that_loses_its_connection_has_a_whole_minute_to_return(run):
    run.start(make_saved(100, is_over=True, workers=[1]), phase=Rounds.deliver_last_model)
    worker = await run.join()
    await run.wait(0.25)
    await run.wait(50)
    await worker.cut()
    await run.wait(59)
    assert not run.task.done()


async def test_the_server_names_the_remedy_once_for_a_worker_that_leaves_long_before_the_end(run):
    run.start(make_saved(20))
    worker = await run.join()
    for sequence in (1, 2):
        await worker.send(Update(sequence=sequence, version=5, step=20, has_ended=True, ending="own"))
    (line,) = [each for each in run.lines if "samples=len(dataset)" in each]
    assert line.startswith("the loop of `anna` has ended at step 20 of 100")
