"""A fixture for all tests that read `/health`."""

from __future__ import annotations

import pytest

from quorate.network import background


@pytest.fixture(autouse=True)
def healthy(monkeypatch):
    """Hide the background failures of earlier tests in this process."""
    monkeypatch.setattr(background, "_failures", {})
