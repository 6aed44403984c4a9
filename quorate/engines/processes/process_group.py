"""Initialisation of process groups: rendezvous through a store, and the choice of the network interface."""

from __future__ import annotations

import datetime
import os
import signal
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import sha256
from secrets import token_hex

import torch
import torch.distributed as dist
from torch.distributed import TCPStore  # type: ignore[attr-defined]
from torch.distributed.distributed_c10d import PrefixStore, Store

from quorate.core.errors import RunError
from quorate.core.torchrun import VARIABLES, under_torchrun
from quorate.engines.hosts.relay import VARIABLE
from quorate.engines.processes import one_machine
from quorate.engines.processes.connection_test import require_connections
from quorate.engines.processes.detours import wrap_store_for_relays
from quorate.engines.processes.gloo_interface import find_interface
from quorate.engines.processes.gpu_setup import require_separate_gpus
from quorate.engines.processes.gpus import (
    BACKENDS,
    _turn_off_watchdog,
    all_on_gpus,
    claim_gpu,
    destroy_process_group,
    own_device,
)
from quorate.engines.processes.interruption import interruptible
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.script_node import ScriptNode

_POLL = 0.02  # seconds between two reads of the store
_hosted: dict[int, Store] = {}
"""The stores that this process serves, by port. They stay, because other ranks may connect again at any time."""


def torchrun_store(timeout: float) -> tuple[Store, Store]:
    """Connect to torchrun's store; if it has none, rank 0 starts one.

    Returns:
        Two prefixed stores: one that survives torchrun's restarts, and one for this attempt only, so that restarted
            workers don't read the addresses of failed ones.
    """
    hosts = os.environ["RANK"] == "0" and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True"
    store = TCPStore(
        os.environ["MASTER_ADDR"],
        int(os.environ["MASTER_PORT"]),
        is_master=hosts,
        timeout=datetime.timedelta(seconds=timeout),
        wait_for_workers=False,
        multi_tenant=True,  # the process may have a store at this port already
    )
    if hosts:
        _hosted.setdefault(store.port, store)
    lasting = PrefixStore(f"quorate/{os.environ.get('TORCHELASTIC_RUN_ID', '')}", store)
    return lasting, _open_attempt(lasting, int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]), timeout)


def _open_attempt(lasting: Store, rank: int, size: int, timeout: float) -> Store:
    """Return a part of the store that no processes have used before a restart."""
    return PrefixStore(f"attempt-{_agree_on_attempt(lasting, rank, size, timeout)}", lasting)


def _agree_on_attempt(store: Store, rank: int, size: int, timeout: float) -> str:
    """Agree with all other processes on a unique name for this launch attempt, and return it.

    The torchrun agents of different machines count restarts independently. So every process writes its own token, rank
    0 proposes the tokens that it finds, and all begin when each has found its own among them.

    Raises:
        RunError: if not all processes start in time.
    """
    token, until, proposed = token_hex(8), time.monotonic() + timeout, ""
    store.set(f"start/{rank}", token)
    starts = [f"start/{each}" for each in range(size)]
    while time.monotonic() < until:
        if rank == 0 and store.check(starts):
            tokens = ",".join(store.get(each).decode() for each in starts)
            if tokens != proposed:
                proposed = tokens
                store.set("attempt", tokens)
        elif rank and store.check(["attempt"]):
            proposed = store.get("attempt").decode()
        tokens_now = proposed.split(",")
        if len(tokens_now) == size and tokens_now[rank] == token:
            name = sha256(proposed.encode()).hexdigest()[:16]
            store.set(f"{name}/{rank}", "")
            if store.check([f"{name}/{each}" for each in range(size)]):
                return name
        time.sleep(_POLL)
    missing = [each for each, start in enumerate(starts) if not store.check([start])]
    named = f": no sign of rank {', '.join(map(str, missing))}" if missing else ""
    raise RunError(f"rank {rank}: not all {size} processes have started within {timeout:g} seconds{named}")


def join(
    rank: int, size: int, store: Store, address: str, device: str, timeout: float, gpu: torch.device | None = None
) -> Store:
    """Initialise the default process group.

    Args:
        store: the store for the rendezvous.
        address: address of another rank or of the store; the network interface of the route to it is used.
        timeout: seconds to wait for the other ranks, and for later calls.
        gpu: see `group`.

    Returns:
        A prefixed store for a `ProcessNode`.

    Raises:
        RunError: if not all ranks join or can connect, or there is no such device.
    """
    with _turn_off_watchdog():
        return _init_default_group(rank, size, store, address, device, timeout, gpu)


def _init_default_group(
    rank: int, size: int, store: Store, address: str, device: str, timeout: float, gpu: torch.device | None
) -> Store:
    """Do what `join` does, but leave NCCL's watchdog as it is."""
    own = gpu or own_device(device, rank)
    host = socket.gethostname()
    store.set_timeout(datetime.timedelta(seconds=timeout))
    store.set(f"joined/{rank}", host)
    interface = None
    try:
        interface = find_interface(address, rank, size, store, timeout)
        if interface is not None:
            for name in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"):
                os.environ.setdefault(name, interface)
        if size > int(os.environ.get("LOCAL_WORLD_SIZE", size)) and VARIABLE not in os.environ:
            require_connections(PrefixStore("test", store), rank, size, host, timeout)
        between_gpus = device == "cuda" or (device == "auto" and all_on_gpus(own, rank, size, store))
        if between_gpus:
            if gpu is None:
                claim_gpu(own, rank, store)
            else:
                require_separate_gpus(gpu, rank, size, store)
                torch.cuda.set_device(gpu)
        dist.init_process_group(
            BACKENDS if between_gpus else "gloo",
            store=PrefixStore("group", wrap_store_for_relays(store)),
            rank=rank,
            world_size=size,
            timeout=datetime.timedelta(seconds=timeout),
        )
        one_machine.begin(rank, size, store, timeout)
    except (RuntimeError, ValueError, OSError) as error:
        missing = [other for other in range(size) if not store.check([f"joined/{other}"])]
        cause = f"ranks {missing} did not join" if missing else "all ranks joined, but can't reach one another"
        raise RunError(
            f"rank {rank} ({host}, interface {interface}) could not join the process group of {size}: {cause}"
            f" [{str(error).splitlines()[0][:160]}]",
            "set GLOO_SOCKET_IFNAME to the interface that the machines share",
        ) from error
    return PrefixStore("board", store)


@contextmanager
def group(device: str = "cpu", timeout: float = 300.0, *, gpu: torch.device | None = None) -> Iterator[ProcessNode]:
    """Join the process group of the workers that torchrun has started; it is destroyed at the end of the context.

    Args:
        device: "cpu" (gloo), "cuda" (NCCL), or "auto": a GPU where there is one.
        timeout: seconds after which a call fails that some rank has not joined.
        gpu: the GPU that holds this process's model; None: that of `LOCAL_RANK`, unless `device` is "cpu".

    Yields:
        This process's node.

    Raises:
        RunError: if this process was not started by torchrun, or not all ranks join.

    Example:
        >>> # in a script that `torchrun --nproc-per-node 2` starts
        >>> with quorate.group() as node:
        ...     node.size
        2
    """
    if not under_torchrun():
        missing = [name for name in VARIABLES if name not in os.environ]
        raise RunError(
            f"this process was not started by torchrun: {', '.join(missing)} not set",
            "torchrun --nproc-per-node 2 your_script.py",
        )
    ending = [signal.SIGINT] if signal.getsignal(signal.SIGINT) is signal.default_int_handler else []
    with interruptible(ending):
        _, store = torchrun_store(timeout)
        rank = int(os.environ["RANK"])
        size = int(os.environ["WORLD_SIZE"])
        node_store = _init_default_group(rank, size, store, os.environ["MASTER_ADDR"], device, timeout, gpu)
        node = None
        try:
            node = ScriptNode(node_store, gpu or own_device(device, rank), timeout)
            node._wait_until_connected()
            yield node
            node.close()
        except BaseException:
            if node is not None:
                node._abort()
            destroy_process_group(failed=True)
            raise
        destroy_process_group()
