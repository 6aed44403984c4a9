from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from quorate.exchange.encoding import cpu_kernels
from quorate.programs.auto_choice.drift import Limits
from quorate.programs.auto_choice.loop_report import LoopReport
from quorate.programs.auto_choice.policy import Choice
from quorate.programs.auto_choice.timings import Timings
from quorate.training.outlook import EPOCH_TIME, Outlook
from tests.programs.auto_choice.stand_ins import STREAM, Node, Script

CHOICE = Choice(STREAM, Limits(), Timings((10.0,) * 3, 3.0))


@pytest.mark.usefixtures("default_output")
@pytest.mark.parametrize(("has_clock", "estimate"), [(True, "90 s, if no iterations are skipped"), (False, "90 s")])
def test_the_first_line_says_what_happens_and_how_long_it_takes_and_no_line_has_settings(has_clock, estimate):
    script = Script(has_clock=has_clock, outlook=Outlook(span=EPOCH_TIME, work=90))
    report = LoopReport(Node(), script, torch.zeros(1), 0)
    report.add_note("a note")
    report.add_choice(CHOICE, 3, 1.0)
    report.add_choice(replace(CHOICE, way=replace(STREAM, period=8)), 5, 1.0)
    assert script.lines == [
        "step 4: 3 workers train on different batches, and exchange compressed weight changes while they compute."
        f" A step takes about 1 s. Estimated epoch time: {estimate}",
        "a note",
    ]


def test_settings_follow_on_request_and_steps_before_a_checkpoint_count():
    script = Script(outlook=Outlook(earlier_steps=100))
    LoopReport(Node(), script, torch.zeros(1), 0).add_choice(CHOICE, 3, 1.0)
    status, settings = script.lines
    assert status.startswith("step 104: 3 workers train")
    assert settings.startswith("step 104: streaming_sgd, 4 fragments, overlap 1")


def test_the_speed_is_that_since_the_last_change():
    node = Node()
    script = Script(boost=2.5, program_seconds=7.0)
    report = LoopReport(node, script, torch.zeros(1), 0)
    report.add_choice(CHOICE, 10, 1.0)
    node.time += 4
    script.program_seconds += 1
    report.end_steps()
    report.add_speed(30, 3.0)
    assert script.lines[2:] == [
        "steps 11 to 30: 0.2 s per step; rank 0 spent 25% of the time on communication and waiting;"
        " the learning rate is now 2.5 times yours"
    ]


def test_missing_kernels_are_recommended_for_a_large_model_on_the_cpu(monkeypatch):
    monkeypatch.setattr(cpu_kernels, "LARGE", 8)
    for entries, device, is_installed, hints in (
        (8, "cpu", False, 1),
        (7, "cpu", False, 0),
        (8, "meta", False, 0),
        (8, "cpu", True, 0),
    ):
        monkeypatch.setattr(cpu_kernels, "is_installed", lambda answer=is_installed: answer)
        script = Script()
        LoopReport(Node(), script, torch.empty(entries, device=device), 0).add_choice(CHOICE, 0, 1.0)
        assert sum("compiled kernels" in each for each in script.lines) == hints


@pytest.mark.usefixtures("default_output")
def test_a_resumed_run_names_its_method_and_speed_only_after_its_first_check():
    script = Script()
    report = LoopReport(Node(), script, torch.zeros(1), 70)
    report.add_choice(CHOICE, 70, 1.0)
    report.add_choice(CHOICE, 75, 1.0)
    resumed, checked = script.lines
    assert resumed.startswith("step 71: the run resumes")
    assert "A step takes" not in resumed
    assert checked.startswith("step 76: 3 workers train on different batches")
