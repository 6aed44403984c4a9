"""The handlers and deadlines after SIGTERM, with a stand-in for the operating system; no real signal is sent."""

from __future__ import annotations

import os
import signal
from contextlib import ExitStack
from signal import SIG_DFL, SIG_IGN, SIGCHLD, SIGINT, SIGTERM
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from quorate.loops.federation.worker import preemption

MAIN = SimpleNamespace(ident=77)


class System:
    """Stands for the modules `signal`, `time`, `threading`, `select` and `os`."""

    POLLIN = 1

    def __init__(self):
        self.now = 1000.0
        self.handlers = {SIGTERM: SIG_DFL, SIGCHLD: SIG_DFL}
        self.getsignal = self.handlers.get
        self.signal = self.handlers.__setitem__
        self.wakeup = -1
        self.blocked = {SIGINT}
        self.thread = MAIN
        self.current_thread = lambda: self.thread
        self.main_thread = lambda: MAIN
        self.monotonic = lambda: self.now
        self.Thread = lambda target, **_: SimpleNamespace(start=lambda: setattr(self, "run_thread", target))
        self.on_poll = []
        self.poll = lambda: SimpleNamespace(register=lambda *_: None, poll=lambda _: self.on_poll.pop(0)())
        self.write = lambda *_: None
        self.repeats = 0
        self.interruptions = []
        self.preemption = preemption.Preemption(lambda: self.interruptions.append(self.now - 1000))
        self.stack = ExitStack()

    def set_wakeup_fd(self, descriptor, **_):
        previous = self.wakeup
        self.wakeup = descriptor
        return previous

    def pthread_sigmask(self, how, signals):
        previous = self.blocked
        self.blocked = {signal.SIG_BLOCK: previous | set(signals), signal.SIG_SETMASK: set(signals)}[how]
        return previous

    def pthread_kill(self, thread, number):
        assert (thread, number) == (MAIN.ident, SIGTERM)
        self.repeats += 1
        self.run_handler()

    def sleep(self, seconds):
        self.now += seconds
        assert self.now < 1100

    def _exit(self, status):
        raise SystemExit(status)

    def watch(self):
        self.preemption.watch(self.stack)
        return self.preemption

    def deliver(self, number=SIGTERM):
        """Do what Python does at once, while the main thread may be busy."""
        os.write(self.wakeup, bytes([number]))

    def run_handler(self):
        self.handlers[SIGTERM](SIGTERM, None)


@pytest.fixture
def system(monkeypatch):
    system = System()
    vars(system).update({name: each for name, each in vars(signal).items() if name.startswith("SIG")})
    for name in ("signal", "time", "threading", "select", "os"):
        monkeypatch.setattr(preemption, name, system)
    monkeypatch.setattr(preemption, "_WATCHING", [])
    reading, writing = preemption.socket.socketpair()
    monkeypatch.setattr(preemption.socket, "socketpair", lambda: (reading, writing))
    with reading, writing, system.stack:
        yield system


def test_only_sigterm_is_noticed_and_before_its_handler_runs(system):
    watch = system.watch()
    system.deliver(SIGINT)
    assert (watch.seconds, watch.is_fatal) == (None, False)
    system.deliver()
    assert (watch.seconds, watch.is_fatal) == (0, True)


def test_the_handler_interrupts_from_four_seconds_after_the_first_signal_until_the_loop_ends(system):
    watch = system.watch()
    for seconds in (0, 3.75, 0.25):
        system.now += seconds
        system.run_handler()
    system.stack.close()
    system.run_handler()
    assert (system.interruptions, watch.seconds, watch.is_fatal) == ([4], 4, True)


@pytest.mark.parametrize("meanwhile", [None, "loop ends", "other handler"])
def test_the_thread_repeats_the_signal_after_4_seconds_and_ends_the_process_after_19(system, meanwhile):
    system.watch()
    system.on_poll = [lambda: None, system.deliver]
    if meanwhile:
        system.run_handler()
    if meanwhile == "loop ends":
        system.stack.close()
    if meanwhile == "other handler":
        system.handlers[SIGTERM] = lambda *_: None
        system.deliver()
        assert system.preemption.seconds == 0
    with pytest.raises(SystemExit, match="143"):
        system.run_thread()
    assert system.now == 1019
    assert system.interruptions == ([] if meanwhile else [quarter / 4 for quarter in range(16, 76)])
    assert system.repeats == len(system.interruptions)


def test_a_signal_that_the_script_handles_expires_after_two_minutes(system):
    system.handlers[SIGTERM] = handler = Mock()
    watch = system.watch()
    system.run_handler()
    handler.assert_called_once_with(SIGTERM, None)
    system.now += 119
    assert watch.seconds == 119
    system.now += 1
    assert watch.seconds is None
    system.deliver()
    assert (watch.seconds, watch.is_fatal) == (0, False)


@pytest.mark.parametrize("handler", [SIG_DFL, SIG_IGN, print])
def test_the_end_of_the_loop_restores_the_handler_and_ends_the_thread(system, handler):
    system.handlers[SIGTERM] = handler
    system.watch()
    assert (system.handlers[SIGTERM] == handler) == (handler == SIG_IGN)
    system.on_poll = [system.stack.close]
    system.run_thread()
    assert (system.handlers[SIGTERM], system.wakeup) == (handler, -1)


def test_an_event_loop_keeps_its_socket(system):
    system.wakeup = 999
    system.watch()
    assert system.wakeup == 999
    system.stack.close()
    assert system.wakeup == 999


def test_a_frameworks_later_handler_stays_and_the_one_that_it_puts_back_ends_the_script(system):
    system.watch()
    replaced = system.handlers[SIGTERM]
    system.handlers[SIGTERM] = print
    system.wakeup = 999
    system.stack.close()
    assert (system.handlers[SIGTERM], system.wakeup) == (print, 999)
    with pytest.raises(preemption.Preempted, match="143"):
        replaced()


def test_only_the_main_thread_changes_handlers(system):
    system.thread = object()
    assert (system.watch().seconds, system.handlers[SIGTERM]) == (None, SIG_DFL)
    system.thread = MAIN
    system.watch()
    system.thread = object()
    system.stack.close()
    assert system.handlers[SIGTERM] != SIG_DFL


@pytest.mark.parametrize("module", ["torch.utils.data", "torchelastic"])
def test_only_the_loaders_handler_for_ended_children_is_removed(system, module):
    system.handlers[SIGCHLD] = SimpleNamespace(__module__=module)
    system.watch()
    system.run_handler()
    assert (system.handlers[SIGCHLD] == SIG_DFL) == (module == "torch.utils.data")


def test_a_forked_child_gets_sigterm_only_after_it_has_dropped_the_socket(system):
    system.watch()
    preemption._hold_signal()
    assert system.blocked == {SIGINT, SIGTERM}
    preemption._reset_child()
    assert (system.blocked, system.wakeup, system.handlers[SIGTERM]) == ({SIGINT}, -1, SIG_DFL)
