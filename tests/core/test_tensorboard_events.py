from __future__ import annotations

import sys
import threading

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from quorate.core.tensorboard_events import TensorBoardEvents


def losses(folder):
    return [(each.step, each.value) for each in EventAccumulator(str(folder)).Reload().Scalars("loss")]


def test_steps_after_a_checkpoint_are_hidden_once_the_run_continues_from_there(tmp_path):
    first = TensorBoardEvents(tmp_path, 0)
    for step in (1, 2, 3):
        first.write(step, {"loss": step / 2})
    first.close()
    assert losses(tmp_path) == [(1, 0.5), (2, 1.0), (3, 1.5)]
    [before] = tmp_path.iterdir()
    before.rename(tmp_path / "events.out.tfevents.0000000001.before")  # a name has the second in which a file began
    resumed = TensorBoardEvents(tmp_path, 1)
    resumed.write(2, {"loss": 4.0})
    resumed.close()
    assert losses(tmp_path) == [(1, 0.5), (2, 4.0)]


@pytest.mark.integration
def test_it_can_be_closed_after_an_interruption_at_any_place(tmp_path):
    def interrupted(line):
        events, passed = TensorBoardEvents(tmp_path / str(line), 0), 0

        def trace(frame, event, _):
            nonlocal passed
            passed += event == "line"
            if passed == line:
                raise KeyboardInterrupt
            return trace

        before = sys.gettrace()
        sys.settrace(trace)
        try:
            events.write(1, {"loss": 0.5})
        except KeyboardInterrupt:
            pass
        finally:
            sys.settrace(before)
        closing = threading.Thread(target=events.close, daemon=True)
        closing.start()
        closing.join(20)
        assert not closing.is_alive()
        return passed >= line

    lines = next(line for line in range(1, 10_000) if not interrupted(line))
    assert lines > 20
