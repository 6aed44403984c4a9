from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.files import to_json
from quorate.core.pipeline_pass import PipelinePass
from quorate.engines.trace import Trace, Transfer

messages = st.lists(st.tuples(st.integers(0, 3), st.integers(0, 3), st.integers(0, 100)), max_size=20)


@pytest.mark.integration
@given(sent=messages, collectives=st.lists(st.integers(0, 50), max_size=5))
def test_senders_links_and_receivers_have_the_same_total(sent, collectives):
    trace = Trace(4, transfers=True)
    for src, dst, count in sent:
        trace.record_send(src, dst, count, 0.0, 1.0)
    for count in collectives:
        trace.collective(count, 6, 0.0, 1.0)
    total = sum(count for _, _, count in sent) + 4 * sum(collectives)
    workers = trace.summary()["workers"]
    assert trace.bytes == total
    assert sum(worker["sent_bytes"] for worker in workers) == total
    assert sum(worker["received_bytes"] for worker in workers) == total
    assert sum(count for _, _, count, _ in trace.all_links()) == total
    assert sum(each.bytes for each in trace.transfers) == total
    assert sum(worker["sent_messages"] for worker in workers) == len(sent) + 4 * 6 * len(collectives)
    assert sum(number for *_, number in trace.all_links()) == len(sent) + 4 * 6 * len(collectives)


def test_single_transfers_are_kept_on_demand():
    trace = Trace(3, transfers=True)
    trace.record_send(0, 1, 8, 0.0, 1.0)
    trace.record_send(1, 2, 4, 1.0, 2.0)
    assert trace.transfers == [Transfer(0, 1, 8, 0.0, 1.0), Transfer(1, 2, 4, 1.0, 2.0)]
    assert Trace(3).transfers is None


def test_single_worker_collective_records_no_traffic():
    trace = Trace(1, transfers=True)
    trace.collective(8, 2, 0.0, 1.0)
    trace.all_busy(0.0, 1.0)
    assert (trace.bytes, trace.transfers, trace.all_links(), trace.ring_seconds) == (0, [], [], 0.0)


def timeline(trace):
    return sorted(map(tuple, trace.summary()["timeline"]["intervals"]))


def test_a_worker_that_neither_computes_nor_sends_waits():
    trace = Trace(2)
    trace.busy(0, "computing", 0.0, 1.0)
    trace.busy(0, "sending", 1.0, 2.0)
    trace.busy(0, "computing", 3.0, 4.0)
    trace.busy(1, "computing", 1.0, 1.0)
    trace.end(0, 5.0)
    trace.end(1, 2.0)
    assert trace.seconds == 5.0
    assert timeline(trace) == [
        (0, "computing", 0.0, 1.0),
        (0, "computing", 3.0, 4.0),
        (0, "sending", 1.0, 2.0),
        (0, "waiting", 1.0, 3.0),
        (0, "waiting", 4.0, 5.0),
        (1, "waiting", 0.0, 2.0),
    ]
    (first, second) = trace.summary()["workers"]
    assert (first["computing_seconds"], first["sending_seconds"], first["waiting_seconds"]) == (2.0, 1.0, 2.0)
    assert (second["computing_seconds"], second["sending_seconds"], second["waiting_seconds"]) == (0.0, 0.0, 2.0)


def test_transfers_that_overlap_one_another_or_a_computation_count_once():
    trace = Trace(1)
    trace.busy(0, "computing", 0.0, 4.0)
    trace.busy(0, "sending", 3.0, 6.0)
    trace.busy(0, "sending", 5.0, 7.0)
    trace.busy(0, "sending", 2.0, 7.0)
    trace.end(0, 10.0)
    (worker,) = trace.summary()["workers"]
    assert (worker["computing_seconds"], worker["sending_seconds"], worker["waiting_seconds"]) == (4.0, 4.0, 3.0)


def test_a_computation_may_end_on_another_thread_while_a_transfer_is_recorded():
    trace = Trace(1)

    class Meanwhile(float):
        def __lt__(self, other: float) -> bool:
            trace.busy(0, "computing", 8.0, 9.0)
            return float(self) < other

    trace.busy(0, "computing", 0.0, 2.0)
    trace.busy(0, "computing", 3.0, 4.0)
    trace.busy(0, "sending", 1.0, Meanwhile(5.0))
    assert trace.both_seconds == [2.0]


def test_timeline_is_truncated_but_totals_are_complete():
    trace = Trace(1)
    for step in range(9_000):
        trace.busy(0, "computing", float(step), step + 0.5)
    trace.end(0, 9_000.0)
    drawn = trace.summary()["timeline"]
    assert drawn["until"] == 8_000.0
    assert max(start for _, _, start, _ in drawn["intervals"]) < 8_000.0
    assert trace.summary()["workers"][0]["computing_seconds"] == 4_500.0


def test_a_trace_continues_from_a_checkpoint():
    trace = Trace(2)
    trace.record_send(0, 1, 8, 0.0, 1.0)
    trace.collective(6, 2, 1.0, 2.0)
    trace.busy(0, "computing", 0.0, 2.0)
    trace.all_busy(1.0, 2.0)
    trace.end(0, 2.0)
    trace.end(1, 2.5)
    resumed = Trace(2)
    resumed.load(json.loads(json.dumps(trace.state())))
    assert resumed.state() == trace.state()
    assert (resumed.bytes, resumed.seconds, resumed.all_links()) == (trace.bytes, 2.5, trace.all_links())
    resumed.busy(0, "computing", 3.0, 4.0)
    resumed.end(0, 4.0)
    assert timeline(resumed) == [(0, "computing", 3.0, 4.0), (0, "waiting", 2.0, 3.0)]
    assert resumed.summary()["workers"][0]["waiting_seconds"] == 1.0


def test_samples_are_unknown_after_a_checkpoint_that_did_not_count_them():
    trace = Trace(1)
    trace.record_samples(0, 32)
    state = trace.state()
    resumed = Trace(1)
    resumed.load(state)
    resumed.record_samples(0, 0.5)
    assert resumed.summary()["workers"][0]["samples"] == 32.5
    del state["arrays"]["samples"]
    resumed.load(state)
    resumed.record_samples(0, 32)
    assert json.loads(to_json(resumed.summary()))["workers"][0]["samples"] is None


def test_computations_after_a_crash_are_removed():
    trace = Trace(2)
    for rank in range(2):
        trace.busy(rank, "computing", 0.0, 1.0)
        trace.busy(rank, "computing", 1.0, 4.0)
        trace.busy(rank, "computing", 5.0, 6.0)
    trace.truncate_computations(1, 2.5)
    trace.end(1, 2.5)
    assert trace.computing_seconds == [5.0, 2.5]
    assert [each for each in trace.intervals if each[0] == 1] == [
        (1, "computing", 0.0, 1.0),
        (1, "computing", 1.0, 2.5),
    ]
    trace.busy(1, "sending", 2.0, 3.0)
    assert trace.both_seconds == [0.0, 0.5]
    trace.truncate_computations(1, 2.5)
    assert trace.computing_seconds == [5.0, 2.5]


def test_an_absent_worker_does_not_wait():
    trace = Trace(2)
    trace.busy(0, "computing", 0.0, 1.0)
    trace.end(0, 1.0)
    trace.away(0, 1.0, 4.0)
    trace.away(1, 0.0, 0.0)
    trace.busy(0, "computing", 5.0, 6.0)
    trace.end(0, 6.0)
    first, second = trace.summary()["workers"]
    assert (first["away_seconds"], first["waiting_seconds"], second["away_seconds"]) == (3.0, 1.0, 0.0)
    intervals = trace.summary()["timeline"]["intervals"]
    assert [each[1:] for each in intervals if each[1] != "computing"] == [["away", 1.0, 4.0], ["waiting", 4.0, 5.0]]
    again = Trace(2)
    again.load(trace.state())
    assert again.summary()["workers"] == trace.summary()["workers"]


def test_several_messages_may_be_recorded_at_once():
    trace = Trace(2)
    trace.record_send(0, 1, 12, 0.0, 1.0, 3)
    assert (trace.sent_bytes, trace.sent_messages, trace.links) == ([12, 0], [3, 0], {(0, 1): [12, 3]})


def test_passes_of_the_first_steps_of_a_pipeline_are_kept():
    trace = Trace(2)
    assert "passes" not in trace.summary()["timeline"]
    for step in range(9):
        trace.record_pass(1, PipelinePass(float, "forward", 2, 0), step, step + 0.5)
    assert trace.summary()["timeline"]["passes"] == [[1, "forward", 2, 0, step, step + 0.5] for step in range(3)]
