from __future__ import annotations

import pytest

from tests.runs.own_loop.federation.virtual import World


@pytest.fixture
def world(monkeypatch):
    return World(monkeypatch)
