from __future__ import annotations

import threading

import pytest

from quorate.engines.processes import interruptible_wait
from quorate.engines.processes.interruptible_wait import wait


def test_it_returns_when_the_call_does_and_raises_its_error():
    done = []
    wait(lambda: done.append(threading.current_thread()), pytest.fail)
    assert done[0] is not threading.current_thread()
    with pytest.raises(RuntimeError, match="broken"):
        wait(lambda: (_ for _ in ()).throw(RuntimeError("broken")).__next__(), pytest.fail)


@pytest.mark.integration
def test_it_ends_while_the_call_blocks_if_the_check_fails():
    blocked, checks = threading.Event(), []

    def check():
        checks.append(None)
        if len(checks) == 3:
            raise RuntimeError("rank 1 has left")

    with pytest.raises(RuntimeError, match="rank 1 has left"):
        wait(blocked.wait, check)
    before = len(interruptible_wait._idle)
    wait(lambda: None, pytest.fail)  # on another thread
    assert len(interruptible_wait._idle) == max(before, 1)
    blocked.set()


def test_several_threads_wait_at_a_time():
    both = threading.Barrier(2, timeout=10)
    other = threading.Thread(target=wait, args=(both.wait, lambda: None))
    other.start()
    wait(both.wait, lambda: None)
    other.join()
