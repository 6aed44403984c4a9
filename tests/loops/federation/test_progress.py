"""The numbers that a server of loops shows and records, on a virtual clock."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from quorate.cli import federation, loops, runs
from quorate.core.jsonl import read_lines
from quorate.engines.grpc.training_status import TrainingStatus
from quorate.loops.federation.server import progress
from quorate.loops.federation.server.connections import Traffic, _Writer
from quorate.loops.federation.server.recorded import read_killed_status, record_rewind
from quorate.loops.federation.server.server import _create_folder
from quorate.loops.federation.server.speedometer import Speedometer
from quorate.loops.federation.server.storage import Saved
from quorate.programs.rounds.messages import Pace, Report, Schedule
from quorate.programs.rounds.record import Record
from quorate.runs import run_folder
from quorate.runs.trackers import mlflow
from quorate.runs.trackers.names import Names

STEPS = 400


def make_saved(step):
    record = Record(training=1, version=step // 4, step=step, pace=Pace(period=4, fragments=1), is_over=step == STEPS)
    return Saved(SimpleNamespace(settings=SimpleNamespace(steps=STEPS)), record, {}, 0.0)


class Run:
    """A stream with a round of four steps each second."""

    def __init__(self, where):
        self.where = where
        self.now = 100.0
        self.step = 0
        self.log = []

    def start(self):
        self.traffic = Traffic()
        self.progress = progress.Progress(self.where, self.log.append, self.traffic)
        self.progress.start_clock()
        self.progress.set_workers({"anna"}, 1)
        self.progress.begin(make_saved(self.step))

    def train(self, rounds=1, late=(), **values):
        for _ in range(rounds):
            self.now += 1
            self.step += 4
            self.progress.add_report("anna", Report(steps=4, seconds=1, waited=0, values=values), self.step, (1, 1))
            self.progress.add_round(make_saved(self.step), {"anna": 4}, late, streams=True)

    def wait(self, seconds):
        for _ in range(seconds):
            self.now += 1
            self.progress.write_if_due()

    def read(self, *names):
        return [tuple(map(each.get, names)) for each in read_lines(self.where / "metrics.jsonl")]


@pytest.fixture
def run(tmp_path, monkeypatch):
    _create_folder(tmp_path)
    run = Run(tmp_path)
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: run.now, time=lambda: run.now))
    run.start()
    return run


def test_the_speed_follows_the_latest_rounds_and_falls_while_one_is_overdue():
    meter = Speedometer()
    meter.set_workers(1)
    meter.begin(0, 0.0)
    assert meter.measure(0.5) is None
    for now in range(1, 101):
        meter.add_round(meter.step + (10 if now <= 90 else 3), now)
    assert [meter.measure(now) for now in (100, 102, 107, 133)] == [3, 3, 2, 0]


@pytest.mark.parametrize("is_restart", [False, True])
def test_neither_a_pause_nor_the_steps_that_workers_bring_count_for_the_speed(is_restart):
    meter = Speedometer()
    meter.set_workers(1)
    meter.begin(0, 0.0)
    meter.add_round(50, 5.0)
    if is_restart:
        meter.begin(500, 10.0)
    else:
        meter.set_workers(0)
        assert meter.measure(5.0) == 0
        meter.set_workers(2)
    meter.add_round(600, 12.0)
    assert meter.measure(12.0) is None
    meter.add_round(700, 212.0)
    assert meter.measure(400.0) == 0.5


def test_the_rounds_of_a_stream_share_lines_and_a_halt_gets_one(run):
    run.train(4)
    run.wait(2)
    assert run.read("step", "worker_steps") == [(4, {"anna": 4}), (12, {"anna": 8}), (16, {"anna": 4})]
    run.progress.set_workers(set(), 1)
    run.wait(100)
    assert run.read("step", "workers", "steps_per_second", "worker/anna/steps_per_second")[3:] == [(16, 0, 0, 0)]
    assert (run.progress.describe_run().age, run.progress.seconds) == (102, 106)


def test_the_log_tells_the_steps_from_their_work(run):
    saved = make_saved(12)
    saved.record.scripts.schedule = Schedule(clock=30)
    run.progress.add_round(saved, {}, [], streams=True)
    assert run.log == ["round 3, step 12 (the work of 30 of 400 steps): 1 worker"]


def test_the_log_has_a_line_each_minute_and_when_a_worker_is_first_late(run):
    run.train(2, loss=0.5)
    run.train(98, late=["ben"])
    assert [each.split(",")[0] for each in run.log] == ["round 1", "round 3", "round 63", "round 100"]
    assert (
        run.log[1]
        == "round 3, step 12: 1 worker, loss 0.5 (step 8), 4 steps a second, about 97 s left, `ben` has missed a round"
    )


def test_a_value_keeps_its_step_and_the_last_one_is_the_mean_of_all_workers(run):
    for value in (9.0, 8.0, 7.0):
        run.train(val=value)
    run.train(97, loss=1.0)
    assert run.read("val")[:3] == [(9,), (8,), (7,)]
    assert run.progress.describe_run().format_value("val") == "7 (step 12)"
    for name, value in (("anna", 1.0), ("ben", 3.0)):
        run.progress.add_report(name, Report(steps=0, seconds=9, waited=0, values={"val": value}), STEPS, (1, 1))
    run.progress.add_means({"masked": 5.0}, STEPS)
    training = read_killed_status(run.where).training
    assert (training.values, training.steps_per_second) == ({"loss": 1, "val": 2, "masked": 5}, 4)
    assert run.progress.describe_run().steps_per_second == 0


def test_a_restart_keeps_the_numbers_and_a_rewind_takes_them_back(run):
    run.train(val=9.0)
    run.train(4)
    run.train(val=7.0)
    run.progress.close()
    run.start()
    assert run.progress.describe_run().format_value("val") == "7 (step 24)"
    assert (run.progress.describe_worker("anna").step, run.progress.seconds) == (24, 6)
    record_rewind(run.where, make_saved(8))
    status = read_killed_status(run.where)
    assert (status.training.step, status.training.format_value("val")) == (8, "9 (step 4)")
    assert (status.clients[0].training.step, status.clients[0].training.values) == (8, {})


def test_a_run_has_failed_if_no_server_holds_its_folder(run):
    assert read_killed_status(run.where).state == "failed"
    with run_folder.lock_folder(run.where):
        assert read_killed_status(run.where) is None


def test_resume_serves_what_the_run_did_unless_it_gets_another_address(run, monkeypatch):
    served = []
    monkeypatch.setattr("quorate.sites.pages.server.serve_page", lambda *_: nullcontext())
    monkeypatch.setattr("quorate.sites.monitoring.serve_monitoring", lambda *_: nullcontext())
    monkeypatch.setattr(federation, "_serve_loops", lambda *_, as_json, **named: served.append(list(named.values())))
    with loops.show_run(run.where, "1", "2", ["name"], print, print):
        run_folder.update(run.where, {"identity": "net", "ports": {}})
    runs.resume(run.where)
    runs.resume(run.where, page="3")
    assert served == [["1", "2", ["name"]], ["3", "2", ["name"]]]


@pytest.mark.filterwarnings("ignore:MLflow can't store")
def test_usual_names_stay_distinct_in_mlflow():
    values = {"Acc@1": 1, "Acc_1": 2, "mAP@0.5:0.95": 3, "top-5 (%)": 4, "损失": 5}
    renamed = Names("MLflow", mlflow._repair_name).rename(values)
    assert renamed == {"Acc_1_2": 1, "Acc_1": 2, "mAP_0.5:0.95": 3, "top-5 ___": 4, "损失": 5}


def test_bytes_add_up_over_messages_and_restarts(run):
    for _ in range(2):
        peer = SimpleNamespace(bytes_down=0)
        writer = _Writer(None, SimpleNamespace(peer=peer), run.traffic)
        writer._count(100)
        writer._count(200)
        assert peer.bytes_down == 300
        run.traffic.up = 7
        run.train()
        run.start()
    assert run.read("bytes_up", "bytes_down") == [(7, 300), (14, 600)]


def report(run, name="anna", traffic=(1, 1), **values):
    run.progress.add_report(name, Report(steps=6, seconds=2, waited=0.5, values=values), run.step, traffic)


def test_the_clock_stands_still_between_servers_and_after_the_end(run):
    run.train()
    run.now += 50
    restarted = progress.Progress(run.where, print, Traffic())
    restarted.begin(make_saved(4)._replace(seconds=3.0))  # the stored state is newer than the last line
    for expected in (3, 13, 23):
        run.now += 10
        assert restarted.seconds == expected
        restarted.start_clock()
    restarted.add_round(make_saved(STEPS), {}, [], streams=True)
    run.now += 10
    assert restarted.seconds == 23


def test_a_line_has_the_time_of_its_last_round_or_else_the_present_one(run):
    run.train(2)
    run.wait(3)
    for workers in ({"anna"}, {"anna", "ben"}):
        run.progress.set_workers(workers, 3)
        run.wait(5)
    assert run.read("clock_seconds", "workers", "steps_per_second") == [(1, 1, 4), (2, 1, 4), (6, 1, 0), (11, 2, 0)]


def test_rounds_share_a_line_only_within_two_seconds_of_a_stream(run):
    for step, streams in ((4, True), (8, True), (12, False), (STEPS, True)):
        run.now += 0.5
        run.progress.add_round(make_saved(step), {}, [], streams)
        run.progress.write_if_due()
    assert run.read("step") == [(4,), (12,), (STEPS,)]


def test_another_model_ends_the_line_and_is_recorded_after_half_a_minute(run):
    run.train(2)
    run.progress.begin(make_saved(40))
    run.progress.set_workers(set(), 1)
    run.wait(29)
    assert run.read("step") == [(4,), (8,)]
    run.wait(1)
    assert run.read("step")[2:] == [(40,)]


def test_a_server_without_a_model_writes_nothing(run):
    run.train()
    restarted = progress.Progress(run.where, print, Traffic())
    restarted.write_if_due()
    restarted.close()
    assert run.read("step") == [(4,)]


def test_closing_records_only_what_no_line_has(run):
    longer = make_saved(40)
    longer.setup.settings.steps = 500
    run.train()
    run.progress.close()
    run.progress.add_round(make_saved(4), {}, [], streams=True)
    run.progress.close()
    report(run, val=2)
    run.progress.close()
    for saved in (make_saved(40), longer):
        run.progress.begin(saved)
        run.progress.close()
    expected = [(4, 400, None), (4, 400, None), (4, 400, 2), (40, 400, None), (40, 500, None)]
    assert run.read("step", "total_steps", "worker/anna/val") == expected


def test_after_the_end_only_new_values_get_a_line(run):
    run.train()
    run.step = STEPS
    report(run, "ben", val=9)
    run.progress.add_round(make_saved(STEPS), {}, [], streams=True)
    assert run.progress.describe_worker("anna").steps_per_second == 0
    run.progress.set_workers(set(), 1)
    run.progress.add_means({"test": 1}, STEPS)
    report(run)
    run.progress.add_means({}, STEPS)
    report(run, val=2)
    run.wait(5)
    run.progress.close()
    columns = run.read("workers", "val", "worker/ben/val", "worker/anna/steps_per_second")
    assert columns[1:] == [(1, 9, 9, None), (1, 9, 9, None), (1, 2, 9, 3)]


@pytest.mark.parametrize("is_masked", [False, True])
def test_a_repeated_value_ends_the_line_only_if_that_has_a_round(run, is_masked):
    def log(**values):
        if is_masked:
            run.progress.add_means(values, run.step)
        else:
            report(run, **values)

    run.train()
    log(val=1)
    log(val=2)
    run.train()
    log(loss=3)
    log(val=4)
    assert run.read("val", "loss") == [(None, None), (2, 3)]


def test_a_workers_bytes_add_up_over_restarts(run):
    for traffic in ((10, 200), (3, 40)):
        report(run, "ben", traffic)
        run.train()
        run.start()
    assert run.read("worker/ben/bytes_up", "worker/ben/bytes_down") == [(10, 200), (13, 240)]


def test_the_status_has_a_waiting_share_only_while_the_run_moves(run):
    assert run.progress.describe_run() == TrainingStatus(0, STEPS)
    run.now += 2
    report(run)
    run.train()
    run.now += 2
    assert run.progress.describe_run() == TrainingStatus(4, STEPS, 1.3333, 0.1667, age=2)  # 4 and 0.5 in 3 seconds
    run.now += 50
    assert run.progress.describe_run() == TrainingStatus(4, STEPS, 0, None, age=52)


def test_a_worker_is_shown_with_its_latest_report_and_without_a_speed_unless_it_trains(run):
    def describe(name):
        status = run.progress.describe_worker(name)
        return status and (status.step, status.steps_per_second, status.waiting_share)

    assert (describe("anna"), describe("ben")) == ((0, None, None), None)
    report(run)
    report(run, "ben")
    run.train()
    run.progress.add_round(make_saved(8), {"anna": 3, "carl": 2}, [], streams=True)
    assert [describe(each) for each in ("anna", "ben", "carl")] == [(7, 4, 0), (0, 0, None), (2, 0, None)]
    run.now += 50
    assert describe("anna") == (7, 0, None)


def test_only_the_worker_that_leaves_is_recorded_as_absent(run):
    run.progress.set_workers({"anna", "ben", "carl"}, 1)
    run.progress.set_workers({"anna", "carl"}, 1)
    run.train()
    assert run.read("worker/ben/steps_per_second", "worker/carl/steps_per_second") == [(0, None)]


def test_a_late_worker_is_named_again_after_it_has_joined_again(run):
    run.progress.set_workers({"anna", "ben"}, 1)
    for name in ("ben", "anna", "ben"):
        run.progress.add_round(make_saved(4), {}, [name], streams=True)
    run.progress.add_event("joined", "ben", 2)
    run.progress.add_round(make_saved(8), {}, [], streams=True)
    assert run.log == [
        "round 1, step 4: 2 workers, `ben` has missed a round",
        "round 1, step 4: 2 workers, `anna` has missed a round",
        "step 4: `ben` has joined; workers now: 2",
        "round 2, step 8: 2 workers, `ben` has missed a round",
    ]


def test_more_than_eight_late_workers_are_only_counted(run):
    run.train(late="abcdefgh")
    run.train(late="abcdefghi")
    assert [each.split(", ")[-1] for each in run.log] == ["`h` has missed a round", "9 workers have missed a round"]


def test_the_line_before_a_halt_has_the_workers_columns_even_in_a_long_run(run):
    run.now += 1000
    run.train(2)
    run.progress.set_workers({"anna"}, 3)
    run.wait(1)
    assert run.read("step", "worker/anna/bytes_up") == [(4, 1), (8, 1)]


def test_a_line_without_a_new_round_has_all_columns_of_the_run(run):
    run.train()
    run.step += 10
    report(run, loss=4)
    run.progress.add_round(make_saved(run.step), {"anna": 10}, [], streams=False)
    run.progress.set_workers(set(), 1)
    run.wait(5)
    record_rewind(run.where, make_saved(run.step))
    usual, *others = read_lines(run.where / "metrics.jsonl")[-3:]
    columns = {name for name in usual if not name.startswith("worker/")}
    assert [(each["worker_steps"], each["loss"], columns - each.keys()) for each in others] == [({}, 4, set())] * 2
