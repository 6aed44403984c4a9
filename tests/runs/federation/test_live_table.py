from __future__ import annotations

import io
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console

from quorate.core.errors import RunError
from quorate.engines.grpc.control_plane import ClientStatus, Status
from quorate.engines.grpc.training_status import TrainingStatus
from quorate.runs.federation import live_table


def client(number=0, name="one", state="waiting", **more):
    facts = {"seen": 1.0, "rounds": 2, "bytes_up": 1500, "bytes_down": 2_000_000, "violations": 0}
    return ClientStatus(number, name, state, **(facts | more))


def status(*clients, state="running", **more):
    facts = {"run": "runs/a", "round": 3, "rounds": 9, "seconds": 200.0, "eta": 7500.0, "accuracy": 0.51234}
    return Status(state=state, clients=clients, **(facts | more))


def drawn(thing, width=200):
    file = io.StringIO()
    Console(file=file, width=width).print(thing)
    return file.getvalue()


@pytest.mark.parametrize(
    ("count", "text"),
    [
        (0.2, "0 s"),
        (59.7, "1 min"),
        (200, "3 min 20 s"),
        (7500, "2 h 5 min"),
        (86400 * 4 + 3 * 3600, "4 d 3 h"),
        (None, "-"),
    ],
)
def test_durations_are_written_in_two_units(count, text):
    assert live_table.format_duration(count) == text


def test_a_status_is_shown_as_tables_of_the_run_and_its_clients():
    text = drawn(live_table.status_tables(status(client(0, "one", "asked"), client(1, "two", "never seen", seen=None))))
    for words in ("3 of 9 done", "1 busy, 1 connected, 2 in total", "0.5123", "3.00 kB up, 4.00 MB down"):
        assert words in text
    assert "2 h 5 min left" in text
    assert text.index("one") < text.index("two")
    assert "never" in text.splitlines()[-1]


@pytest.mark.integration
@given(states=st.lists(st.sampled_from(["away", "waiting", "asked", "sending", "never seen", "shut out"]), max_size=20))
def test_busy_clients_come_first_and_all_are_counted(states):
    table = live_table.clients_table(
        status(*(client(number, "x", state) for number, state in enumerate(states))), limit=5
    )
    shown = [line.split()[2] for line in drawn(table).splitlines()[1:6]]
    assert len(shown) == min(5, len(states))
    busy = sum(state in ("asked", "sending") for state in states)
    assert all(label in ("training", "sending") for label in shown[: min(5, busy)])
    assert (f"and {len(states) - 5} more" in drawn(table)) == (len(states) > 5)


def test_names_can_not_control_the_terminal():
    text = drawn(live_table.clients_table(status(client(name="\x1b[2J[bold]evil[/bold]"))))
    assert "\x1b" not in text
    assert "?[2J[bold]evil[/bold]" in text


def test_watching_ends_when_the_run_ends_or_the_server_fails():
    statuses = iter([status(), status(state="over")])
    console = Console(file=io.StringIO(), width=100)
    live_table.watch(lambda: next(statuses), console, interval=0)
    assert next(statuses, None) is None

    def fail():
        raise RunError("can't reach the server")

    with pytest.raises(RunError, match="can't reach the server"):
        live_table.watch(fail, console, interval=0)


def test_rounds_show_evaluations_and_the_time_left():
    clock = iter([0.0, 1.0, 2.0, 3.0, 4.0])
    rounds = live_table.Rounds(10, 5, now=lambda: next(clock))
    for number, accuracy in ((1, {}), (2, {"accuracy": 0.5}), (3, {"accuracy": 0.5}), (4, {"accuracy": 0.75})):
        rounds.update(number, {**accuracy, "sent": 1000.0, "received": 3000.0 * number})
    lines = drawn(rounds).splitlines()
    assert [line.split()[0] for line in lines[1:]] == ["2/10", "4/10"]
    assert "accuracy 0.5000" in lines[1]
    assert lines[2].split()[1:] == ["5", "accuracy", "0.7500", "1.00", "kB", "12.0", "kB", "6", "s"]


def test_the_time_left_of_a_resumed_run_is_estimated_from_its_own_rounds():
    clock = iter([0.0, 100.0, 102.0])
    rounds = live_table.Rounds(60, 5, now=lambda: next(clock))
    for number in (50, 51):
        rounds.update(number, {})
    assert "18 s" in drawn(rounds)


def test_nothing_is_drawn_without_a_terminal():
    file = io.StringIO()
    with live_table.rounds_table(3, 1, Console(file=file), show=False) as progress:
        progress(1, {"sent": 5.0})
    assert file.getvalue() == ""


def test_what_clients_have_sent_each_other_is_shown_beside_the_servers_traffic():
    assert "2.00 MB down, 3.00 MB between clients" in drawn(
        live_table.run_table(status(client(bytes_from_peers=3_000_000)))
    )
    assert "between clients" not in drawn(live_table.run_table(status(client())))


LOOPS = TrainingStatus(40, 90, 2.5, 0.25, {"loss": 1.5}, {"loss": 38}, age=7.0)


def read_rows(*clients, **facts):
    names, texts = (each.cells for each in live_table.run_table(status(*clients, **facts)).columns)
    return dict(zip(names, map(str, texts), strict=True))


def test_running_loops_show_their_latest_measurements():
    assert read_rows(client(state="asked"), training=LOOPS) == {
        "run": "runs/a, running",
        "steps": "40 of about 90 done, in 3 rounds, the last one 7 s ago",
        "workers": "1 training, 1 in total",
        "logged": "loss 1.5 (step 38)",
        "speed": "2.5 steps a second, 25% of the time waiting",
        "traffic": "1.50 kB up, 2.00 MB down since the server's start",
        "time": "3 min 20 s, 2 h 5 min left",
    }


def test_ended_loops_show_their_average_speed_and_whole_traffic():
    rows = read_rows(client(), state="over", training=replace(LOOPS, waiting_share=0.0))
    assert rows["speed"] == "2.5 steps a second on average, 0% of the time waiting"
    assert rows["traffic"] == "1.50 kB up, 2.00 MB down"


def test_unknown_measurements_of_loops_are_left_out():
    rows = read_rows(training=TrainingStatus(40), eta=None)
    assert rows["steps"] == "40 of ? done, in 3 rounds"
    assert rows["time"] == "3 min 20 s"
    assert "quorate.log" in rows["logged"]
    assert "problem" not in rows


@pytest.mark.parametrize(
    ("states", "facts", "problem"),
    [
        (["stalled", "away"], {"round": 0, "seconds": 0}, "no connected worker makes steps"),
        (["stalled", "asked"], {}, "no round ends"),
        (["away"], {"round": 0}, "no worker is connected"),
        (["away"], {"seconds": 0}, "no worker is connected"),
        (["away"], {"round": 0, "seconds": 0}, ""),
        (["away"], {"state": "over"}, ""),
    ],
)
def test_a_halt_is_explained_between_the_start_and_the_end(states, facts, problem):
    rows = read_rows(*(client(state=each) for each in states), training=replace(LOOPS, steps_per_second=0), **facts)
    assert rows.get("problem", "").partition(":")[0] == problem


def test_each_worker_has_the_age_of_its_own_report():
    workers = client(training=replace(LOOPS, age=12.0)), client(1, "two")
    table = live_table._build_workers_table(status(*workers, training=LOOPS))
    columns = {each.header: list(each.cells) for each in table.columns}
    assert columns["age"] == ["12 s", "-"]
    assert columns["up"] == ["1.50 kB"] * 2
