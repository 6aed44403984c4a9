"""Reroutes gloo's connections between machines that can't connect directly: see `quorate.engines.hosts.relay`.

gloo's workers find one another through addresses in a store. If a worker would have to connect to an unreachable
machine, the store returns the address of a local port instead, which forwards to that machine.

Source: gloo, `gloo/rendezvous/context.cc` (what is stored) and `gloo/transport/tcp/pair.cc` (of two workers, the one
with the larger address connects).
"""

from __future__ import annotations

import json
import os
import socket
import struct
from ipaddress import IPv4Address
from typing import Any

from torch.distributed.distributed_c10d import Store

from quorate.core.errors import RunError
from quorate.engines.hosts.relay import VARIABLE, open_tunnel

_ADDRESS = struct.Struct("<HH4s")  # family, port (in network order), IPv4 address, as `sockaddr_in` has them
_kept: list[Store] = []  # C++ holds only its half of an object


def wrap_store_for_relays(store: Store) -> Store:
    """Wrap a gloo rendezvous store so that unreachable machines are relayed; return it unchanged if none are."""
    if VARIABLE not in os.environ:
        return store
    found = _Detoured(store, json.loads(os.environ[VARIABLE]))
    _kept.append(found)
    return found


def _find_route(host: str, port: int) -> tuple[str, int]:
    """Return the address at which this machine reaches another one's port: that itself, or a local relay port."""
    facts = json.loads(os.environ.get(VARIABLE, "{}"))
    if host not in facts.get("unreachable", ()):
        return host, port
    return "127.0.0.1", open_tunnel(("127.0.0.1", facts["relay"]), facts["token"], (host, port))


class _Detoured(Store):
    """A store that replaces the addresses of unreachable machines with local relay ports."""

    def __init__(self, store: Store, facts: dict[str, Any]) -> None:
        """Wrap a store so that gloo reads local relay ports in place of the addresses of unreachable machines."""
        super().__init__()
        self._store, self._facts = store, facts
        self._ports = dict[tuple[str, int], int]()

    def get(self, key: str) -> bytes:
        """Return a key's value, with the address of an unreachable machine replaced by a local relay port."""
        return self._rewrite_address(self._store.get(key))

    def multi_get(self, keys: list[str]) -> list[bytes]:
        """Return the values of several keys, with addresses rewritten as in `get`."""
        return [self.get(key) for key in keys]

    def _rewrite_address(self, value: bytes) -> bytes:
        """Replace an unreachable machine's address in a gloo store value with a local relay port.

        The value holds the length of a name, the name, the size of an address, and the address.
        """
        start = 16 + int.from_bytes(value[:8], "little")
        if len(value) < start + _ADDRESS.size or value[start - 8 : start] != (136).to_bytes(8, "little"):
            return value
        family, port, address = _ADDRESS.unpack_from(value, start)
        to = str(IPv4Address(address)), socket.ntohs(port)
        if family != socket.AF_INET or to[0] not in self._facts["unreachable"]:
            return value
        if IPv4Address(to[0]) > IPv4Address(self._facts["own"]):  # which connects to this one
            return value
        if to not in self._ports:
            try:
                self._ports[to] = open_tunnel(("127.0.0.1", self._facts["relay"]), self._facts["token"], to)
            except (OSError, ValueError) as error:
                raise RunError(f"can't open a relayed connection to {to[0]}: {error}") from error
        # 0.0.0.0 is this machine, and smaller than its address, so that this worker connects.
        here = _ADDRESS.pack(family, socket.htons(self._ports[to]), bytes(4))
        return value[:start] + here + value[start + _ADDRESS.size :]

    def set(self, key: str, value: Any) -> None:
        self._store.set(key, value)

    def compare_set(self, key: str, expected: Any, desired: Any) -> bytes:
        return self._store.compare_set(key, expected, desired)

    def add(self, key: str, amount: int) -> int:
        return self._store.add(key, amount)

    def check(self, keys: list[str]) -> bool:
        return self._store.check(keys)

    def delete_key(self, key: str) -> bool:
        return self._store.delete_key(key)

    def wait(self, keys: list[str], timeout: Any = None) -> None:
        self._store.wait(keys) if timeout is None else self._store.wait(keys, timeout)

    def has_extended_api(self) -> bool:
        return False
