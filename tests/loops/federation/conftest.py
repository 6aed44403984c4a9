from __future__ import annotations

import pytest

from tests.loops.federation.virtual import World


@pytest.fixture
def world(monkeypatch):
    return World(monkeypatch)
