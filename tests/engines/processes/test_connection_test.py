from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
from torch.distributed import HashStore

from quorate.core.errors import RunError
from quorate.engines.processes import links
from quorate.engines.processes.connection_test import require_connections


def errors(size: int, timeout: float = 60.0, present: int | None = None) -> list[str]:
    """Let ranks on loopback test their connections; return the message of each, or the empty string."""
    store = HashStore()

    def test(rank: int) -> str:
        try:
            require_connections(store, rank, size, f"host{rank}", timeout)
        except RunError as error:
            return str(error)
        return ""

    with ThreadPoolExecutor(size) as threads:
        return list(threads.map(test, range(present or size)))


@pytest.mark.integration
def test_two_ranks_that_cannot_connect_are_named_on_all(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    assert errors(3) == ["", "", ""]
    closed, connect = set[str](), links._try_connect

    def behind_a_firewall(address, timeout):
        closed.add(min([*closed, address]))
        return "timed out" if address in closed else connect(address, timeout)

    monkeypatch.setattr(links, "_try_connect", behind_a_firewall)
    first, *others = errors(3)
    assert others == [first, first]
    assert "(127.0.0.1) can't connect to rank " in first
    assert "hint: allow TCP connections between these machines" in first


@pytest.mark.integration
def test_a_rank_that_does_not_come_is_named(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    assert errors(2, timeout=0.1, present=1) == ["rank 0 (host0): no sign of rank 1 within 0.1 seconds"]
