from __future__ import annotations

import asyncio
import os
import signal
import threading

import pytest

from quorate.network.signals import run_until_signal


def ignored(*_):
    raise KeyboardInterrupt  # which a callback of gRPC would lose


@pytest.fixture
def handlers():
    before = {each: signal.signal(each, ignored) for each in (signal.SIGTERM, signal.SIGHUP)}
    yield
    for each, handler in before.items():
        signal.signal(each, handler)


@pytest.mark.usefixtures("handlers")
@pytest.mark.parametrize("sent", [signal.SIGTERM, signal.SIGHUP])
def test_a_signal_cancels_the_coroutine_and_its_handler_comes_back(sent):
    ended = []

    async def main():
        threading.Timer(0.05, os.kill, (os.getpid(), sent)).start()
        try:
            await asyncio.sleep(20)
        finally:
            ended.append("orderly")

    with pytest.raises(KeyboardInterrupt):
        run_until_signal(main())
    assert ended == ["orderly"]
    assert signal.getsignal(sent) is ignored


def test_a_result_is_returned():
    async def main():
        return 7

    assert run_until_signal(main()) == 7
