"""Background work that fails is logged, and turns `/health` red."""

from __future__ import annotations

import asyncio
import errno
import json
import threading

import pytest

from quorate.core.log import Problem
from quorate.network import background
from quorate.serving.tiers.batching import Batcher, BatchSettings
from tests.network.http_requests import ask, endpoint, metrics


async def fail():
    raise KeyError("lost")


def test_a_task_that_dies_is_reported_until_it_is_started_again():
    log = []

    async def main():
        await asyncio.wait([background.start_task(fail(), "renewal", log.append)])
        assert background.failures().startswith(
            "the background task `renewal` has died: KeyError: 'lost' (test_background.py:"
        )
        assert log == [background.failures()]
        cancelled = background.start_task(asyncio.Event().wait(), "renewal", log.append)
        cancelled.cancel()
        await asyncio.wait([cancelled, background.start_task(asyncio.sleep(0), "other", log.append)])

    asyncio.run(main())
    assert (background.failures(), [type(each) for each in log]) == ("", [Problem])


@pytest.mark.parametrize("server", [endpoint, metrics])
def test_a_thread_that_dies_turns_health_red(server, monkeypatch, capsys):
    raised = []
    monkeypatch.setattr(threading, "excepthook", lambda facts: raised.append(facts.exc_type))
    with server(None) as (url, health):
        batcher = Batcher(lambda items: [], BatchSettings(wait=0))  # which has no result for a request
        assert ask(url, "GET", health)[0] == 200
        batcher.submit(1)
        batcher.close()
        status, _, content = ask(url, "GET", health)
        assert (status, ask(url, "HEAD", health)[0], raised) == (503, 503, [ValueError])
    problem = json.loads(content)["problem"]
    assert problem.startswith("the background task `batch worker 0` has died: ValueError")
    assert problem in capsys.readouterr().err


def test_a_repeated_step_is_logged_once_when_it_fails_and_once_when_it_recovers():
    log, seen = [], []
    for fails in (False, True, True, False, False):
        with background.suppress_and_report("writing", log.append):
            if fails:
                raise OSError(errno.ENOSPC, "No space left on device", "a.json")
        seen.append(background.failures())
    problem = "writing failed, and will be retried: `a.json`: No space left on device"
    assert (seen, log) == (["", problem, problem, "", ""], [problem, "writing works again"])


def test_a_log_that_fails_hides_nothing(capsys):
    background.report("writing", "the disk is full", lambda text: 1 / 0)
    assert background.failures() == "the disk is full"
    assert "the disk is full" in capsys.readouterr().err
