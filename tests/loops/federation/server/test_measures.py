from __future__ import annotations

from math import inf, nan

from quorate.loops.federation.server.measures import Measures, split_line
from quorate.programs.rounds.messages import MOST_VALUES, Report


def report(measures, worker="anna", at=8, steps=0, seconds=0, waited=0, **values):
    return measures.add(worker, Report(steps=steps, seconds=seconds, waited=waited, values=values), at, (10, 20))


def test_a_line_sums_the_times_within_the_loop_since_the_last_line():
    measures = Measures()
    report(measures, steps=50, seconds=7, waited=5)
    measures.take_columns(4, 7, False)
    report(measures, steps=4, seconds=1, waited=9)  # it can have waited only for its one second
    assert report(measures, steps=6, seconds=4, waited=1) == {"waiting_share": 0.25, "steps_per_second": 1.5}
    assert report(measures, steps=0, seconds=30, waited=2) == {}
    report(measures, "ben", steps=1, seconds=3, waited=1)
    run, workers = split_line(measures.take_columns(8, 50, False))
    assert run == {"waiting_share": 3 / 8}
    assert workers["anna"] == {"waiting_share": 2 / 5, "steps_per_second": 10 / 5, "bytes_up": 10, "bytes_down": 20}


def test_an_older_value_has_the_step_of_its_latest_report():
    measures = Measures()
    report(measures, at=6, steps=3, val=1)
    report(measures, "ben", at=4, steps=0, val=9)  # which counts as one step
    measures.add_means({"loss": 0.5}, 8)
    measures.add_means({"round": 0.25}, 7)
    columns = measures.take_columns(8, 1, False)
    assert split_line(columns)[0] == {"val": 3, "loss": 0.5, "script/round": 0.25}
    assert columns["value_steps"] == {"val": 6, "script/round": 7}
    assert measures.take_columns(12, 2, False) == {}


def test_workers_have_columns_after_each_percent_of_the_time_at_the_end_and_when_one_leaves():
    def has_workers(seconds, may_be_last=False):
        report(measures)
        return "worker/anna/bytes_up" in measures.take_columns(8, seconds, may_be_last)

    measures = Measures()
    assert [has_workers(each) for each in (1000, 1009, 1010, 1020)] == [True, False, True, False]
    assert has_workers(1020, may_be_last=True)
    measures.note_absence("ben")
    assert has_workers(1021)


def test_a_value_is_pending_until_both_the_run_and_its_worker_have_a_line_with_it():
    measures = Measures()
    measures.add_means({"loss": 1}, 8)
    assert measures.has_values
    measures.take_columns(8, 1000, False)
    report(measures)
    assert not measures.has_values
    report(measures, loss=1)
    measures.take_columns(8, 1001, False)
    assert measures.has_values


def test_only_the_same_workers_value_of_the_same_name_would_be_replaced():
    measures = Measures()
    report(measures, step=1)
    assert measures.would_replace("anna", {"loss": 1, "step": 2})
    assert not measures.would_replace("anna", {"loss": 1})
    assert not measures.would_replace("ben", {"step": 2})


def test_invalid_names_and_those_beyond_the_limit_are_dropped():
    measures = Measures()
    report(measures, **{f"v{each}": 0 for each in range(MOST_VALUES - 1)})
    values = {"a\nb": 1, "worker/ben/loss": 2, "surplus": 3, "v0": 4}
    assert report(measures, **values) == {"script/worker/ben/loss": 2, "v0": 4}


def test_a_line_is_split_into_the_finite_numbers_of_the_run_and_of_each_worker():
    line = {"step": 4, "a": nan, "b": inf, "c": None, "worker/anna/val/loss": 2.0}
    assert split_line(line) == ({"step": 4}, {"anna": {"val/loss": 2.0}})
