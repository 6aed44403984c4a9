"""The choice of the network interface on which gloo listens."""

from __future__ import annotations

import os

from quorate.engines.processes.interfaces import interface_towards

_ANYWHERE = "192.0.2.1"  # reserved for documentation; nothing is sent to it


def find_interface(address: str, size: int) -> str | None:
    """Return the network interface on which the other ranks reach this one, given the address of one of them."""
    interface = interface_towards(address)
    if interface == "lo" and size > int(os.environ.get("LOCAL_WORLD_SIZE", size)):
        return interface_towards(_ANYWHERE)  # its own name resolves to loopback, which other machines can't reach
    return interface


def choose_interface_beside_nccl(size: int) -> None:
    """Set gloo's interface for a script that uses NCCL alone, and so has had no reason to set it."""
    if "MASTER_ADDR" not in os.environ or "GLOO_SOCKET_IFNAME" in os.environ:
        return
    interface = find_interface(os.environ["MASTER_ADDR"], size)
    if interface is not None and interface != "lo":
        os.environ["GLOO_SOCKET_IFNAME"] = interface
