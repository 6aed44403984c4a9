from __future__ import annotations

import json

import numpy as np
import pytest

from quorate.programs.schedules.one_f_one_b import one_f_one_b
from quorate.programs.schedules.zbv import zbv
from quorate.runs.report.additions.passes import picture
from quorate.runs.report.page import write_report
from quorate.runs.report.run_record import load
from tests.runs.report.runs import write_run


def passes(schedule, ranks, micro_batches, steps=3, copies=1, seconds=1.0):
    """Return passes as a trace has them; each rank computes without a pause."""
    found = []
    for rank in range(ranks * copies):
        actions = schedule(rank % ranks, ranks, micro_batches) * steps
        for at, (kind, part, number) in enumerate(actions):
            found.append([rank, kind.value, part, number, at * seconds, (at + 1) * seconds])
    return found


@pytest.fixture
def drawn(tmp_path):
    def draw(*args, **settings):
        folder = write_run(tmp_path / "a", n=4, steps=2)
        trace = json.loads((folder / "trace.json").read_text())
        trace["timeline"]["passes"] = passes(*args, **settings)
        (folder / "trace.json").write_text(json.dumps(trace))
        return folder, picture(load(folder).trace, virtual=True)

    return draw


def test_two_steps_of_each_stage_and_copy_are_drawn(drawn):
    _, found = drawn(one_f_one_b, 2, 3, copies=2)
    assert list(found.figure.layout.yaxis.ticktext) == [
        "stage 0, copy 0",
        "stage 1, copy 0",
        "stage 0, copy 1",
        "stage 1, copy 1",
    ]
    assert [bars.name for bars in found.figure.data] == ["forward", "backward"]
    assert all(sorted(bars.text) == sorted("012" * 4 * 2) for bars in found.figure.data)
    assert "idle for 0% of this time" in found.reading


def test_of_many_passes_one_step_is_drawn_and_further_parts_are_light(drawn):
    _, found = drawn(zbv, 4, 8)
    forward = found.figure.data[0]
    assert len(forward.x) == 4 * 2 * 8
    assert len(set(forward.marker.color)) == 2
    assert "Light: the further parts" in found.reading


def test_passes_without_a_duration_are_not_drawn(drawn):
    _, found = drawn(one_f_one_b, 2, 2, seconds=0.0)
    assert found.figure is None


@pytest.mark.integration
def test_the_report_of_a_pipeline_has_the_figure(drawn, tmp_path):
    folder, _ = drawn(one_f_one_b, 4, 4)
    text = write_report([folder], tmp_path / "report.html").read_text()
    assert text.count("<h2>Schedule of the pipeline</h2>") == 1
    assert np.isfinite(load(folder).trace.passes["forward"]).all()
