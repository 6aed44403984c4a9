"""Processes of their own for trainings: they end with a status, and when they are cancelled."""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import suppress

import pytest

from quorate.sites.site.processes import Processes


def write_and_exit(path, status):
    path.write_text(str(os.getpid()))
    os._exit(status)


def write_and_wait(path):
    path.write_text(str(os.getpid()))
    time.sleep(1000)


def is_alive(pid):
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


@pytest.mark.integration
def test_the_status_of_a_process_is_returned(tmp_path):
    processes = Processes("json")
    assert asyncio.run(processes.run(write_and_exit, tmp_path / "pid", 3, share=0.5)) == 3
    assert int((tmp_path / "pid").read_text()) != os.getpid()


@pytest.mark.integration
def test_a_cancelled_process_ends(tmp_path):
    async def main():
        running = asyncio.create_task(Processes("json").run(write_and_wait, tmp_path / "pid"))
        while not (tmp_path / "pid").exists() or not (tmp_path / "pid").read_text():
            await asyncio.sleep(0.01)
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running

    asyncio.run(asyncio.wait_for(main(), 60))
    assert not is_alive(int((tmp_path / "pid").read_text()))
