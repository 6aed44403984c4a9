"""Connects ranks through shared memory if all of them are on one machine; see `shared_memory.py`.

Ranks in separate network namespaces use the network, since a slow link may be emulated between them. Point-to-point
messages gain little from shared memory, and always use gloo.
"""

from __future__ import annotations

import hashlib
import json
import os
import socket
import struct
import sys
from contextlib import ExitStack, suppress
from functools import cache
from secrets import token_hex
from typing import Any

from torch.distributed.distributed_c10d import Store

from quorate.engines.processes.memory_files import create_file
from quorate.engines.processes.shared_memory import SharedMemory
from quorate.engines.processes.store_polling import gather_texts

VARIABLE = "QUORATE_SHARED_MEMORY"
"""The environment variable that, if set to 0, makes processes on one machine use the network instead of shared
memory.
"""
MOST = 16  # processes: all read the tensors of all
_TOKEN = 16  # bytes
_DIGEST = 6  # characters
_used: list[SharedMemory] = []


def connect(rank: int, size: int, store: Store, timeout: float) -> dict[int, socket.socket] | None:
    """Connect all ranks to each other by Unix sockets; every rank calls this.

    Returns:
        A socket to each other rank; None if they don't share a machine and its network. Also None if there are too many
        ranks, or one can't create shared memory; rank 0 then prints the reason.

    Raises:
        RuntimeError: if not all ranks call this in time.
    """
    if not 2 <= size <= MOST:
        if size > MOST and rank == 0 and _all_here(size) and _machine_id() is not None:
            _report_fallback(f"it is for at most {MOST} processes, and there are {size}")
        return None
    with ExitStack() as stack:
        listener = stack.enter_context(socket.socket(socket.AF_UNIX)) if sys.platform == "linux" else None
        own = {"machine": token_hex(8), "address": "", "token": ""}  # unlike any other's: no shared memory
        if listener is not None and (machine := _machine_id()) is not None:
            own = {"machine": machine, "address": f"quorate-{token_hex(_TOKEN)}", "token": token_hex(_TOKEN)}
            own["problem"] = _find_problem()
            listener.bind(f"\0{own['address']}")  # an abstract address, of which no file remains
            listener.listen(size)
            listener.settimeout(timeout)
        found = _gather_rank_info(rank, size, store, own, timeout)
        if listener is None or len({each["machine"] for each in found}) > 1:
            return None
        if problems := [f"rank {other}: {each['problem']}" for other, each in enumerate(found) if each.get("problem")]:
            if rank == 0:
                _report_fallback(problems[0])
            return None
        peers = dict[int, socket.socket]()
        for other in range(rank):
            peers[other] = peer = socket.socket(socket.AF_UNIX)
            peer.settimeout(timeout)
            peer.connect(f"\0{found[other]['address']}")
            peer.sendall(bytes([rank]) + bytes.fromhex(found[other]["token"]))
        while len(peers) < size - 1:
            peer, _ = listener.accept()
            peer.settimeout(timeout)
            first = peer.recv(1 + _TOKEN, socket.MSG_WAITALL) if _is_own_user(peer) else b""  # others may send nothing
            if first[1:] == bytes.fromhex(own["token"]) and first[0] > rank:
                peers[first[0]] = peer
            else:
                peer.close()
        for peer in peers.values():
            peer.settimeout(None)
        return peers


def _all_here(size: int) -> bool:
    """Return whether the launcher has started all processes on this machine."""
    return os.environ.get("LOCAL_WORLD_SIZE") == str(size) or "QUORATE_LAUNCHER" in os.environ


def _find_problem() -> str:
    """Return why this process can't create shared memory; "" if it can."""
    try:
        os.close(create_file())
    except OSError as error:
        return f"can't create a file in memory: {error.strerror}"
    return ""


@cache  # once for each cause
def _report_fallback(cause: str) -> None:
    """Print, once for each cause, that all-reduces use gloo instead of shared memory."""
    print(f"all-reduces use gloo, which is slower than shared memory ({cause})", file=sys.stderr, flush=True)


def _gather_rank_info(rank: int, size: int, store: Store, own: dict[str, str], timeout: float) -> list[dict[str, Any]]:
    """Publish this rank's connection details in the store, and return those of all ranks."""
    # On different machines, which may have slow links, a digest is all that is needed.
    digest = hashlib.sha256(own["machine"].encode()).hexdigest()[:_DIGEST]
    digests = gather_texts(store, "machines", rank, size, digest, timeout)
    if len(set(digests)) > 1:
        return [{"machine": each} for each in digests]
    return [json.loads(each) for each in gather_texts(store, "memory", rank, size, json.dumps(own), timeout)]


def _machine_id() -> str | None:
    """Return an id shared by one user's processes in one network namespace of a machine; None to use the network."""
    with suppress(OSError):
        if os.environ.get(VARIABLE) == "0":
            return None
        with open("/proc/sys/kernel/random/boot_id") as file:
            booted = file.read().strip()
        return f"{booted} {os.stat('/proc/self/ns/net').st_ino} {os.getuid()}"
    return None


def _is_own_user(peer: socket.socket) -> bool:
    """Return whether the process at the other end of a Unix socket has the same user (`man 7 unix`, SO_PEERCRED)."""
    _, user, _ = struct.unpack("3i", peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i")))
    return bool(user == os.getuid())


def begin(rank: int, size: int, store: Store, timeout: float) -> None:
    """Set up shared memory for a new default process group, if all its ranks can use it; raises like `connect`."""
    end()
    if (peers := connect(rank, size, store, timeout)) is not None:
        _used.append(SharedMemory(rank, peers, timeout))


def end() -> None:
    """Close the shared memory of the default process group."""
    while _used:
        _used.pop().close()


def in_use() -> SharedMemory | None:
    """Return the shared memory of the default process group; None if there is none."""
    return _used[0] if _used else None
