"""The progress bar."""

from __future__ import annotations

import pytest

from quorate.runs import progress
from quorate.runs.progress import ProgressLines, progress_bar


def drawn(update):
    return not hasattr(update, "__self__")


@pytest.mark.parametrize("looks", [True, False])
def test_progress_bar_is_shown_by_default_only_if_interactive(looks, monkeypatch):
    monkeypatch.setattr(progress, "is_interactive", lambda: looks)
    with progress_bar(10) as update:
        assert drawn(update) == looks
    with progress_bar(10, show=not looks) as update:
        assert drawn(update) == (not looks)


def test_a_log_gets_a_line_each_minute():
    lines, clock = [], [0.0]
    update = ProgressLines(100, write=lines.append, now=lambda: clock[0]).update
    for step in range(1, 14):
        clock[0] += 10
        update(step, {"loss": 1.25} if step > 9 else {})
    assert lines == ["training: 6%, 15.7 min left", "training: 12%, 14.7 min left  loss 1.2500"]


def test_progress_bar_shows_steps_and_the_last_evaluation(monkeypatch):
    updates = []
    monkeypatch.setattr("rich.progress.Progress.update", lambda _, task, **fields: updates.append(fields))
    with progress_bar(10, show=True) as update:
        update(3, {})
        update(4, {"accuracy": 0.5, "loss": 1.25})
    assert updates == [
        {"completed": 3, "measures": ""},
        {"completed": 4, "measures": "accuracy 0.5000  loss 1.2500"},
    ]


def test_hidden_progress_bar_prints_nothing(capfd):
    with progress_bar(10, show=False) as update:
        update(1, {})
    assert capfd.readouterr() == ("", "")
