from __future__ import annotations

import signal

import pytest

from quorate.core import stop_signals
from quorate.core.errors import RunError
from quorate.core.stop_signals import defer_signals, handle_signals


@pytest.fixture
def set_handler():
    before = signal.getsignal(signal.SIGTERM)
    yield lambda handler: signal.signal(signal.SIGTERM, handler)
    signal.signal(signal.SIGTERM, before)


def test_a_signal_waits_for_the_end_of_uninterrupted_work_and_its_copies_are_ignored(set_handler):
    set_handler(signal.SIG_DFL)
    done = []

    def work():
        with defer_signals():
            for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGINT):
                signal.raise_signal(number)
            done.append(True)

    with handle_signals():
        with pytest.raises(SystemExit, match="143"):
            work()
        signal.raise_signal(signal.SIGTERM)
    assert done
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL


def test_a_second_ctrl_c_does_not_wait(monkeypatch):
    monkeypatch.setattr(stop_signals, "_DUPLICATE", -1.0)
    with handle_signals(), defer_signals(), pytest.raises(KeyboardInterrupt):
        signal.raise_signal(signal.SIGINT)


def test_signals_that_a_program_ignores_or_handles_do_not_stop_it(set_handler):
    handled = []
    for handler in (signal.SIG_IGN, lambda *_: handled.append(True)):
        set_handler(handler)
        with handle_signals():
            signal.raise_signal(signal.SIGTERM)
            assert not stop_signals.is_requested()
    assert handled == [True]


@pytest.mark.parametrize("text", ["soon", "-1", "nan", "inf"])
def test_the_time_limit_is_a_number_of_seconds(text, monkeypatch):
    monkeypatch.setenv("QUORATE_STOP_SECONDS", text)
    with pytest.raises(RunError, match=f"QUORATE_STOP_SECONDS must be .* got `{text}`"), handle_signals():
        pass
