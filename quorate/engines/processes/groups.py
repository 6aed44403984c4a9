"""Groups of real workers: a process group for each, which connects in the background.

`torch.distributed.new_group` does not fit. With `use_local_synchronization`, it names a group by its ranks and by how
many groups the process has made, so all members must have made equally many; overlapping groups that are made in
different orders deadlock; and it blocks the store that heartbeats use. So the backends are made here, each on a part of
the store that only the group's ranks name, when all members have called `Node.among`.
"""

from __future__ import annotations

import atexit
import datetime
import threading
import time
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import PrefixStore, Store

from quorate.core.group_node import GroupNode, format_ranks
from quorate.core.node import Departed
from quorate.core.torch_internals import set_backend_timeout
from quorate.engines.processes.communication import Communication, Worker
from quorate.engines.processes.detours import wrap_store_for_relays
from quorate.engines.processes.gpus import _turn_off_watchdog
from quorate.engines.processes.store_polling import pause_after_read

_POLL = 0.02  # seconds between two reads of the store
_CONNECT_TIMEOUT = datetime.timedelta(seconds=20)  # in which the members connect once all have called `among`
_CHECK_INTERVAL = 0.5  # seconds of waiting for the other members after which a rank checks whether they are alive


class ProcessGroupNode(Communication, GroupNode):
    """A worker's node for communication within a group of ranks; see `Communication`."""

    def __init__(self, worker: Worker, ranks: tuple[int, ...], tag_offset: int, *, channel: int = 0) -> None:
        """Create a node for a group of ranks, and start connecting its backends in the background.

        Args:
            channel: a number that separates several groups of the same ranks.
        """
        store = worker.store
        if channel:
            store = PrefixStore(f"channel-{channel}", store)
        GroupNode.__init__(self, worker, ranks)
        self._init_communication(worker, ranks, tag_offset)
        self._backends = GroupBackends(
            ranks,
            self.rank,
            store,
            worker.timeout,
            "cuda" if worker.between_gpus else "cpu",
            worker.connect_group,
        )

    def _process_group(self, device: torch.device) -> Any:
        """Return this group's gloo or NCCL backend for a device, waiting until it is connected."""
        return self._backends.get_backend(device, self._worker.require_alive)

    def _renumber_departure(self, departed: Departed) -> Departed:
        """Convert the rank in a `Departed` error from the run's numbering to this group's."""
        return self.renumber_departure(departed)

    def close(self) -> None:
        """Destroy the process group."""
        self._end_sends()
        self._backends.close()


class GroupBackends:
    """The backends of a group of ranks: gloo for CPU tensors and, on GPUs, NCCL for CUDA tensors.

    NCCL's backend is created at its first use, since each communicator takes GPU memory outside torch's allocator.

    Args:
        ranks: the members.
        rank: this process's number among them.
        store: shared by all ranks.
        timeout: seconds within which all members must call `among`; also the timeout of later calls.
        device: "cpu" or "cuda".
        connect: calls the given function, which creates a backend; it is called on another thread.
        replaces_default: whether the group stands in for the default process group. Like that, it may take the whole
            timeout to connect, and opens no further connection to the store, which can wait seconds for DNS.
    """

    def __init__(
        self,
        ranks: tuple[int, ...],
        rank: int,
        store: Store,
        timeout: float,
        device: str,
        connect: Callable[[Callable[[], Any]], Any],
        *,
        replaces_default: bool = False,
    ) -> None:
        """Start a thread that connects the group's gloo backend; close the backends at exit."""
        self._ranks, self._rank, self._connect = ranks, rank, connect
        self.device_types = {"cpu", device}
        self._timeout = datetime.timedelta(seconds=timeout)
        self._connect_timeout = self._timeout
        if not replaces_default:
            self._connect_timeout = min(self._timeout, _CONNECT_TIMEOUT)
            store = store.clone()
        self._made: dict[str, Any] = {}
        self._error: Exception | None = None
        self._ready, self._closed = threading.Event(), threading.Event()
        own = PrefixStore(f"among-{'-'.join(map(str, ranks))}", store)
        self._nccl_store = PrefixStore("cuda", own)
        self._thread = threading.Thread(target=self._connect_gloo, args=(own,), name="quorate-group", daemon=True)
        self._thread.start()
        atexit.register(self.close)  # a thread that is in gloo or the store when the process ends would abort it

    def _connect_gloo(self, store: Store) -> None:
        """Wait for all members, then create gloo's backend and record any error; runs in a background thread."""
        try:
            if self._wait_for_members(store):
                self._made["cpu"] = self._connect(lambda: self._create_gloo_backend(PrefixStore("cpu", store)))
        except Exception as error:
            self._error = error
        self._ready.set()

    def _wait_for_members(self, store: Store) -> bool:
        """Wait until all members have called `among`; return False if one of them closes the group first.

        They agree on this, so that none waits in gloo for one that does not connect.

        Raises:
            TimeoutError: naming the members that have not called it.
        """
        store.set(str(self._rank), "")
        if store.add("joined", 1) == len(self._ranks):
            store.compare_set("state", "", "complete")
        until = time.monotonic() + self._timeout.total_seconds()
        asked = time.monotonic()
        while not store.check(["state"]):
            if self._closed.wait(pause_after_read(asked, _POLL)) or time.monotonic() > until:
                store.compare_set("state", "", "given up")
            asked = time.monotonic()
        if store.get("state") == b"complete":
            return True
        late = [rank for place, rank in enumerate(self._ranks) if not store.check([str(place)])]
        if late and not self._closed.is_set():
            raise TimeoutError(
                f"`among([{format_ranks(self._ranks)}])` was not called by rank {' and '.join(map(str, late))}"
            )
        return False

    def _create_gloo_backend(self, store: Store) -> Any:
        store = wrap_store_for_relays(store)
        backend = dist.ProcessGroupGloo(store, self._rank, len(self._ranks), self._connect_timeout)
        set_backend_timeout(backend, self._timeout)
        return backend

    def _create_nccl_backend(self) -> Any:
        """Create an NCCL backend in the same way as torch does for the default process group."""
        options = dist.ProcessGroupNCCL.Options()
        options._timeout = self._timeout
        options.global_ranks_in_group = list(self._ranks)
        with _turn_off_watchdog():
            return dist.ProcessGroupNCCL(self._nccl_store, self._rank, len(self._ranks), options)

    def get_backend(self, device: torch.device, require_alive: Callable[[tuple[int, ...]], None]) -> Any:
        """Return torch's backend for tensors on a device, after waiting until the members are connected.

        Args:
            require_alive: raises an error if one of these ranks has failed, or its program has ended.

        Raises:
            RuntimeError: if not all members have connected.
        """
        while not self._ready.wait(_CHECK_INTERVAL):
            require_alive(self._ranks)
        is_connected = "cpu" in self._made
        if is_connected and device.type in self.device_types and device.type not in self._made:
            self._made["cuda"] = self._create_nccl_backend()
        if device.type not in self._made:
            raise RuntimeError(
                str(self._error or "a member has ended its program before all were connected")
            ) from self._error
        return self._made[device.type]

    def close(self) -> None:
        """Destroy the backends."""
        atexit.unregister(self.close)
        self._closed.set()
        self._thread.join(_CONNECT_TIMEOUT.total_seconds())
        if "cuda" in self._made:
            self._made["cuda"].abort()  # every result has been awaited; after an error, some never come
        self._made.clear()
