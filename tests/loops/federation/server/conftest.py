from __future__ import annotations

import inspect

import pytest

from quorate.engines.grpc import sessions
from quorate.loops.federation import session, wire
from quorate.loops.federation.server import connections, enrolment, progress, recorded, rounds, storage
from tests.loops.federation.server.stand_ins import Clock


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    return Clock(monkeypatch, connections, enrolment, progress, recorded, rounds, session, sessions, storage, wire)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    """Run this folder's `async` tests on the virtual clock, where `asyncio.sleep` takes no real time."""
    test = pyfuncitem.obj
    if not inspect.iscoroutinefunction(test):
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(test).parameters}
    pyfuncitem.funcargs["clock"].run(test(**arguments))
    return True
