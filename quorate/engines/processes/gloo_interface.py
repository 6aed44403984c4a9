"""The choice of the network interface on which gloo listens."""

from __future__ import annotations

import os
import socket

from torch.distributed import TCPStore  # type: ignore[attr-defined]
from torch.distributed.distributed_c10d import PrefixStore, Store

from quorate.engines.interfaces import interface_address, interface_towards
from quorate.engines.processes.identity import identify_network
from quorate.engines.processes.store_polling import StoreGather, gather_texts

_ANYWHERE = "192.0.2.1"  # reserved for documentation; nothing is sent to it
_KEY = "routes"
_LOOPBACK = "lo"


def find_interface(address: str, rank: int, size: int, store: Store, timeout: float) -> str | None:
    """Return the network interface on which the other ranks reach this one; all ranks must call this.

    That is the interface of the route to the first machine. But on that machine itself, its name may resolve to
    loopback, as it does on Debian. Its ranks then take the route to the address of a rank on another machine.

    Args:
        address: The first machine's name or address.

    Raises:
        RuntimeError: If this rank needs the others' addresses, and they don't come in time.
    """
    interface = interface_towards(address)
    network = identify_network()
    if interface != _LOOPBACK:
        own = interface and interface_address(interface)
        StoreGather(store, _KEY, rank, f"{network} {own or ''}", 0.0)
        return interface
    routes = [each.rpartition(" ") for each in gather_texts(store, _KEY, rank, size, f"{network} ", timeout)]
    remote = [address for other, _, address in routes if other != network]
    if not remote:
        return interface
    return interface_towards(next(filter(None, remote), _ANYWHERE))


def choose_interface_beside_nccl(rank: int, size: int, store: Store, timeout: float) -> None:
    """Set gloo's interface for a script that uses NCCL alone, and so has had no reason to set it."""
    interface = find_interface(_find_first_machine(store), rank, size, store, timeout)
    if interface is not None and interface != _LOOPBACK:
        os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)


def _find_first_machine(store: Store) -> str:
    """Return the store's host, which a script may have named without `MASTER_ADDR`; for a file, this machine."""
    while isinstance(store, PrefixStore):
        store = store.underlying_store
    if isinstance(store, TCPStore):
        return store.host
    return os.environ.get("MASTER_ADDR", socket.gethostname())
