from __future__ import annotations

from quorate.core.pipeline_pass import PipelinePass
from quorate.engines.processes.trace_gathering import _merge_summaries
from quorate.engines.trace import Trace


def test_a_summary_joins_each_ranks_own_trace_with_what_the_others_sent_to_it():
    parts = []
    for rank in range(2):
        trace = Trace(2)
        trace.hosts[rank] = f"host{rank}"
        trace.record_send(rank, 1 - rank, 10 * (rank + 1), 0.0, 1.0)
        trace.busy(rank, "computing", 0.0, 1.0 + rank)
        trace.record_pass(rank, PipelinePass(float, "forward", rank, 0), 0.0, 1.0)
        trace.end(rank, 3.0 + rank)
        parts.append(trace.summary())
    joined = _merge_summaries(parts)
    assert (joined["size"], joined["seconds"]) == (2, 4.0)
    assert [worker["host"] for worker in joined["workers"]] == ["host0", "host1"]
    assert [worker["sent_bytes"] for worker in joined["workers"]] == [10, 20]
    assert [worker["received_bytes"] for worker in joined["workers"]] == [20, 10]
    assert [worker["computing_seconds"] for worker in joined["workers"]] == [1.0, 2.0]
    assert joined["links"] == [[0, 1, 10, 1], [1, 0, 20, 1]]
    assert {each[0] for each in joined["timeline"]["intervals"]} == {0, 1}
    assert joined["timeline"]["passes"] == [[rank, "forward", rank, 0, 0.0, 1.0] for rank in range(2)]
