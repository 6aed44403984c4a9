from __future__ import annotations

import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from quorate.loops.federation.worker import preemption

SCRIPT = """
import contextlib, os, signal, sys, time

exec(open(sys.argv[1]).read())
_STEP_ENDS, _PROCESS_ENDS, _RETRY = 0.05, 1000, 0.01

def interrupt():
    global _PROCESS_ENDS
    os.write(1, b"interrupted " * (signal.getsignal(signal.SIGCHLD) == signal.SIG_DFL))
    _PROCESS_ENDS = 0

of_loaders = lambda *_: None
of_loaders.__module__ = "torch.utils"
signal.signal(signal.SIGCHLD, of_loaders)
watch = Preemption(interrupt)
watch.watch(contextlib.ExitStack())
if not (child := os.fork()):
    time.sleep(20)
    os._exit(0)
os.kill(child, signal.SIGTERM)
print(os.wait()[1], watch.seconds, flush=True)
os.kill(os.getpid(), signal.SIGTERM)
time.sleep(20)
"""


@pytest.mark.integration
def test_a_script_is_interrupted_and_then_ended_but_not_for_the_signal_of_its_child():
    ended = subprocess.run(
        [sys.executable, "-c", SCRIPT, preemption.__file__], capture_output=True, text=True, check=False
    )
    assert (ended.returncode, ended.stdout.split()[:3]) == (143, ["15", "None", "interrupted"])


def test_a_scripts_own_handler_stays_and_the_signal_is_noticed():
    def of_loaders(*_):
        pass

    of_loaders.__module__ = "torch.utils.data._utils.signal_handling"
    handled = []
    watch = preemption.Preemption(print)
    with ExitStack() as stack:
        stack.callback(signal.signal, signal.SIGTERM, signal.signal(signal.SIGTERM, lambda *_: handled.append(1)))
        stack.callback(signal.signal, signal.SIGCHLD, signal.signal(signal.SIGCHLD, of_loaders))
        watch.watch(stack)
        assert watch.seconds is None
        signal.raise_signal(signal.SIGTERM)
        assert (handled, watch.seconds is None, watch.is_fatal) == ([1], False, False)
        assert signal.getsignal(signal.SIGCHLD) == signal.SIG_DFL
    assert signal.set_wakeup_fd(-1) == -1
