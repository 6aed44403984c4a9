"""The live page of a federation of own loops."""

import re
from types import SimpleNamespace

import pytest

from quorate.core.jsonl import write_lines
from quorate.engines.grpc.control_plane import Status
from quorate.engines.grpc.training_status import TrainingStatus
from quorate.sites.pages import loops, markup
from quorate.sites.pages.loops import _render


@pytest.mark.parametrize("is_live", [True, False])
def test_curves_end_at_the_present_step_and_only_a_live_page_reports_a_halt(tmp_path, is_live):
    training = TrainingStatus(8, steps_per_second=0.0, values={"loss": 20.0})
    status = Status("run", "running", 3, None, 9.0, None, None, (), "the disk is full", training=training)
    recorded = SimpleNamespace(curves={"loss": [(4, 30.0), (8, 20.0), (12, 1.0)], "workers": [(12, 2.0)]})
    page = _render(tmp_path, status, recorded, [{"note": "went back"}], is_live)

    assert page.count("<figcaption>") == 1
    for text in ("<figcaption>loss: 20 after step 8", "the disk is full", "went back"):
        assert text in page
    assert ("no worker is connected" in page) == is_live


@pytest.mark.parametrize(
    ("name", "first", "last", "shown"),
    [("accuracy", 0, 1, "100.0%"), ("accuracy", 0.5, 93, "93"), ("loss", 0.7, 0.5, "0.5")],
)
def test_only_an_accuracy_from_0_to_1_is_drawn_in_percent(name, first, last, shown):
    assert f"<figcaption>{name}: {shown} after" in markup.chart([(1, first), (2, last)], name)


def test_a_report_lists_the_last_30_problems_and_notes_with_the_latest_first(tmp_path, monkeypatch):
    status = Status("run", "over", 3, None, 9.0, None, None, (), training=TrainingStatus(8))
    monkeypatch.setattr(loops, "read_facts", lambda where: {})
    monkeypatch.setattr(loops, "read_recorded", lambda where: SimpleNamespace(curves={}, describe=lambda *_: status))
    events = [{"step": step, "text" if step % 2 else "note": "something"} for step in range(32)]
    write_lines(tmp_path / "events.jsonl", [*events, {"step": 32, "joined": "north"}])
    page = loops.write_report(tmp_path, tmp_path / "report.html").read_text()
    assert re.findall(r'data-name="step">(\d+)', page) == [str(step) for step in range(31, 1, -1)]
