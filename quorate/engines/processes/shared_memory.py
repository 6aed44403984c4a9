"""All-reduces through memory that the processes of one machine share, in place of gloo's sockets.

Each process copies its tensor into memory that all map, unless it is there already. It then adds up one chunk of all
tensors, in the order of gloo's ring, so that the bits are the same, and writes the sum into all of them. A thread does
so as soon as all tensors are there. Messages of a few bytes tell the others how far a process is; a connection that
closes tells that it has ended or failed.
"""

from __future__ import annotations

import contextlib
import errno
import os
import selectors
import socket
import struct
import threading
import time
import weakref
from collections import defaultdict
from collections.abc import Mapping, Sequence
from queue import SimpleQueue

import torch
from torch import Tensor

from quorate.engines.processes.memory_files import create_file, map_file
from quorate.engines.simulator.collectives import chunk_length

SUMMED = (torch.float32, torch.float64)
"""The dtypes for which all-reduces can go through shared memory."""
_MESSAGE = struct.Struct("<BQQQ")  # kind, number of the all-reduce, number of the sender's buffer, bytes
_BUFFER, _FREED, _READY, _ADDED = range(4)
_PIECE = 1 << 16  # elements that are summed at a time; they fit in the CPU cache
_SMALLEST = 1 << 12  # bytes of a buffer
_RETRY = 0.002  # seconds between two attempts to send a file descriptor


class SharedMemory:
    """One process's end of shared-memory all-reduces on a machine; all processes must start them in the same order.

    Args:
        rank: this process's rank.
        peers: a connected Unix socket to each other rank.
        timeout: seconds to wait for the others.
    """

    def __init__(self, rank: int, peers: Mapping[int, socket.socket], timeout: float) -> None:
        """Start the threads that receive the peers' control messages and sum tensors in shared memory."""
        self.rank, self.size, self.timeout = rank, len(peers) + 1, timeout
        self._peers, self._lock, self._started = dict(peers), threading.Lock(), 0
        self._sums = dict[int, SharedSum]()
        self._left = dict[int, str]()  # why a rank takes part in no further all-reduce
        self._broken = ""  # why this rank has closed its connections
        self._buffers = 0
        for peer in self._peers.values():  # a send blocks if the peer is suspended
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("ll", int(timeout) + 1, 0))
        self._own = dict[int, tuple[int, int]]()  # number and bytes of each own buffer, by its address
        self._free: dict[int, list[Tensor]] = defaultdict(list)  # own buffers by their bytes
        self._mapped: dict[int, dict[int, Tensor]] = {peer: {} for peer in peers}
        self._adding: SimpleQueue[SharedSum | None] = SimpleQueue()  # what the second thread does
        self._threads = [
            threading.Thread(target=each, name="quorate-shared-memory", daemon=True)
            for each in (self._receive, self._run_adder)
        ]
        for thread in self._threads:
            thread.start()

    def zeros(self, numel: int, dtype: torch.dtype) -> Tensor:
        """Return a tensor (numel,) that `all_reduce` need not copy; its memory is freed with the last view of it."""
        return self._new_buffer(numel * dtype.itemsize).view(dtype)

    def _new_buffer(self, size: int) -> Tensor:
        """Allocate a shared buffer of `size` bytes, and send it to all other processes to map.

        Raises:
            RuntimeError: if the allocation fails; then the all-reduces of the other processes fail, too.
        """
        with contextlib.ExitStack() as stack:
            try:
                file = create_file()
                stack.callback(os.close, file)
                os.ftruncate(file, size)
                memory = map_file(file, size)
            except OSError as error:
                self._abort(self._describe_failure(error))
                raise RuntimeError(self._describe_failure(error)) from error
            buffer, number = torch.frombuffer(memory, dtype=torch.uint8), self._buffers
            self._buffers += 1
            self._own[buffer.data_ptr()] = number, size
            weakref.finalize(memory, self._announce_freed, buffer.data_ptr(), number).atexit = False
            for rank in self._peers:
                self._send(rank, _MESSAGE.pack(_BUFFER, 0, number, size), file)
        return buffer

    def _announce_freed(self, address: int, number: int) -> None:
        """Tell the other processes to unmap a buffer that this process no longer uses."""
        del self._own[address]
        self._notify_peers(_FREED, 0, number)

    def all_reduce(self, tensor: Tensor) -> SharedSum:
        """Start summing the tensors of all ranks, of one shape and dtype; the result is written into `tensor`."""
        tensor = tensor.detach()  # gloo writes to parameters, too
        lies_there = tensor.is_contiguous() and self._own.get(tensor.data_ptr(), (0, -1))[1] == tensor.nbytes
        buffer = tensor.view(-1).view(torch.uint8) if lies_there else self._acquire_buffer(tensor.nbytes)
        return self._start(tensor, buffer, copies=not lies_there, adds=True)

    def show(self, tensor: Tensor) -> SharedSum:
        """Let the others read a tensor from `zeros`, and sum nothing; after `wait`, `get_terms` returns all ranks'."""
        return self._start(tensor, tensor.view(torch.uint8), copies=False, adds=False)

    def _start(self, tensor: Tensor, buffer: Tensor, *, copies: bool, adds: bool) -> SharedSum:
        """Tell the other ranks that this one's tensor for the next call is in a buffer."""
        self._started += 1
        with self._lock:
            current = self._get_or_create_sum(self._started)
        current.adds = adds
        current.begin(tensor, buffer, copies=copies)
        self._notify_peers(_READY, current.number, self._own[buffer.data_ptr()][0], tensor.nbytes)
        if self._record_progress(self.rank, _READY, current, buffer, tensor.nbytes):
            self._add_chunk(current)
        return current

    def _acquire_buffer(self, size: int) -> Tensor:
        """Return an unused shared buffer of `size` bytes rounded up to a power of two, allocating one if needed."""
        size = max(_SMALLEST, 1 << (size - 1).bit_length())
        return self._free[size].pop() if self._free[size] else self._new_buffer(size)

    def end(self, current: SharedSum, buffer: Tensor | None) -> None:
        """Remove an all-reduce that is complete on all ranks, and return its buffer, if any, to the pool."""
        with self._lock:
            del self._sums[current.number]
        if buffer is not None:
            self._free[buffer.nbytes].append(buffer)

    def _get_or_create_sum(self, number: int) -> SharedSum:
        """Return the all-reduce with this number, which another process may have started first; hold the lock."""
        if number not in self._sums:
            self._sums[number] = SharedSum(self, number)
            self._sums[number].fail_if_departed(self._left)
        return self._sums[number]

    def _notify_peers(self, kind: int, number: int, buffer: int = 0, size: int = 0) -> None:
        """Send a control message to all other ranks."""
        for rank in self._peers:
            self._send(rank, _MESSAGE.pack(kind, number, buffer, size))

    def _send(self, rank: int, message: bytes, file: int | None = None) -> None:
        """Send a rank a control message, and optionally a file descriptor.

        A failure to reach a live rank aborts all sums.
        """
        try:
            if file is None:
                self._peers[rank].sendall(message)
            else:
                _send_with_file(self._peers[rank], message, file, self.timeout)
        except ConnectionError:
            pass  # it has ended, which the receiving thread finds out
        except BlockingIOError:
            self._abort(f"rank {rank} has read no message for {self.timeout:g} s")
        except OSError as error:
            self._abort(f"rank {self.rank} can't send to rank {rank} ({error})")

    def _abort(self, why: str) -> None:
        """Shut down all connections, so that the all-reduces of all ranks fail at once; this takes no lock."""
        self._broken = self._broken or why
        for peer in self._peers.values():
            with contextlib.suppress(OSError):
                peer.shutdown(socket.SHUT_RDWR)

    def _describe_failure(self, error: Exception) -> str:
        """Return the error message for this rank's failure to use shared memory."""
        return f"rank {self.rank} can't use shared memory ({error}); set QUORATE_SHARED_MEMORY=0 to run without it"

    def _record_progress(
        self, rank: int, kind: int, current: SharedSum, buffer: Tensor | None = None, size: int = 0
    ) -> bool:
        """Record a rank's progress in an all-reduce; return whether this rank should sum its chunk now."""
        with self._lock:
            return current.record_progress(rank, kind == _ADDED, buffer, size)

    def _add_chunk(self, current: SharedSum) -> None:
        """Sum this rank's chunk of an all-reduce, and notify the other ranks."""
        current.add_chunk()
        self._notify_peers(_ADDED, current.number)
        self._record_progress(self.rank, _ADDED, current)

    def _run_adder(self) -> None:
        """Sum queued chunks on a separate thread, so that the receiving thread never blocks on sending."""
        while (current := self._adding.get()) is not None:
            try:
                self._add_chunk(current)
            except Exception as error:
                self._abort(self._describe_failure(error))
            del current  # and its buffers, before the next one comes

    def _receive(self) -> None:
        """Receive and handle the control messages of all peers until their connections close."""
        with selectors.DefaultSelector() as selector:
            for rank, peer in self._peers.items():
                selector.register(peer, selectors.EVENT_READ, rank)
            while selector.get_map():
                for key, _ in selector.select():
                    try:
                        self._receive_from(key.data)
                    except Exception as error:
                        if not isinstance(error, ConnectionError | EOFError):
                            self._abort(self._describe_failure(error))
                        selector.unregister(key.fileobj)
                        self._mark_departed(
                            key.data, self._broken or f"rank {key.data} has closed the connection ({error})"
                        )
        if self._broken:
            self._mark_departed(self.rank, self._broken)

    def _receive_from(self, rank: int) -> None:
        """Handle one control message of a rank: map or release its buffer, or record all-reduce progress."""
        message, files = receive_with_file(self._peers[rank], _MESSAGE.size)
        kind, number, buffer, size = _MESSAGE.unpack(message)
        if kind == _BUFFER:
            if not files:  # the kernel drops a descriptor for which a process has no room
                raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
            try:
                self._mapped[rank][buffer] = torch.frombuffer(map_file(files[0], size), dtype=torch.uint8)
            finally:
                os.close(files[0])
            return
        if kind == _FREED:
            del self._mapped[rank][buffer]
            return
        with self._lock:
            current = self._get_or_create_sum(number)
        if self._record_progress(rank, kind, current, self._mapped[rank][buffer] if kind == _READY else None, size):
            self._adding.put(current)

    def _mark_departed(self, rank: int, why: str) -> None:
        """Record that a rank has left, and fail the all-reduces that still need it."""
        with self._lock:
            self._left[rank] = why
            for current in self._sums.values():
                current.fail_if_departed(self._left)

    def close(self) -> None:
        """Close the connections; all-reduces of the others fail if they still need this process."""
        self._abort(f"rank {self.rank} has closed its connections")
        self._adding.put(None)
        for thread in self._threads:
            thread.join()
        for peer in self._peers.values():
            peer.close()


class SharedSum:
    """An all-reduce in progress; like torch's work, it is awaited by `wait`."""

    def __init__(self, memory: SharedMemory, number: int) -> None:
        """Create the state of the shared-memory all-reduce with the given sequence number."""
        self.number, self._memory = number, memory
        self._tensor: Tensor
        self._buffer: Tensor
        self._copies = False
        self.adds = True
        """Whether each rank sums a chunk; otherwise the call is complete when all tensors are ready."""
        self._ready: dict[int, Tensor] = {}
        self._sizes: dict[int, int] = {}
        self._added = set[int]()
        self._complete, self._problem = threading.Event(), ""

    def begin(self, tensor: Tensor, buffer: Tensor, *, copies: bool) -> None:
        """Set this rank's tensor, and put its values into the buffer if they are not there."""
        self._tensor, self._buffer, self._copies = tensor, buffer, copies
        if copies:
            self._values.copy_(tensor)

    @property
    def _values(self) -> Tensor:
        """The buffer's part that holds the tensor's values."""
        return self._buffer[: self._tensor.nbytes].view(self._tensor.dtype).view(self._tensor.shape)

    def record_progress(self, rank: int, added: bool, buffer: Tensor | None, size: int) -> bool:
        """Record that a rank's tensor is ready, or its chunk summed; return whether this rank can now sum its own."""
        if added:
            self._added.add(rank)
        elif buffer is not None:
            self._ready[rank], self._sizes[rank] = buffer, size
        if len(self._added) == self._memory.size:
            self._complete.set()
        is_last = not added and len(self._ready) == self._memory.size
        if is_last and len(set(self._sizes.values())) > 1:
            sizes = ", ".join(f"{self._sizes[each]:,} bytes on rank {each}" for each in sorted(self._sizes))
            self._fail(f"the tensors differ between ranks: {sizes}")
        if is_last and not self.adds:
            self._added.update(self._ready)
            self._complete.set()
        return is_last and self.adds and not self._problem

    def fail_if_departed(self, left: Mapping[int, str]) -> None:
        """Fail this all-reduce if a rank in `left` has departed before summing its chunk."""
        if needed := [why for rank, why in left.items() if rank not in self._added]:
            self._fail("; ".join(dict.fromkeys(needed)))

    def _fail(self, problem: str) -> None:
        """Mark the all-reduce as failed, keeping the first reason, and wake up its waiter."""
        self._problem = self._problem or problem
        self._complete.set()

    def get_terms(self) -> list[Tensor]:
        """Return the tensors (d,) of all ranks, in their shared memory."""
        size = self._tensor.nbytes
        return [self._ready[rank][:size].view(self._tensor.dtype) for rank in range(self._memory.size)]

    def add_chunk(self) -> None:
        """Add up this rank's chunk of all tensors."""
        add_chunk(self.get_terms(), self._memory.rank)

    def wait(self) -> None:
        """Wait until the tensor holds the sum.

        Raises:
            RuntimeError: if another process has failed or is late, or has a tensor of another size.
        """
        if not self._complete.wait(self._memory.timeout):
            raise RuntimeError(f"timed out after {self._memory.timeout:g} s")
        if self._problem:
            raise RuntimeError(self._problem)
        if self._copies:
            self._tensor.copy_(self._values)
        self._memory.end(self, self._buffer if self._copies else None)


def add_chunk(tensors: Sequence[Tensor], rank: int) -> None:
    """Add up a rank's chunk of tensors (d,), and write the sum into all of them."""
    own, size = tensors[rank], len(tensors)
    others = [tensors[(rank - back) % size] for back in range(1, size)]
    length = chunk_length(own.numel(), own.element_size(), size)
    stop = min((rank + 1) * length, own.numel())
    for first in range(rank * length, stop, _PIECE):
        place = slice(first, min(first + _PIECE, stop))
        total = others[0][place]
        for other in others[1:]:
            total = total + other[place]
        torch.add(total, own[place], out=own[place])
        for other in others:
            other[place] = own[place]


def _send_with_file(peer: socket.socket, message: bytes, file: int, timeout: float) -> None:
    """Send a file descriptor; those that are not yet received count towards the user's limit of open files."""
    until = time.monotonic() + timeout
    while True:
        try:
            socket.send_fds(peer, [message], [file])
        except OSError as error:
            if error.errno != errno.ETOOMANYREFS or time.monotonic() > until:
                raise
            time.sleep(_RETRY)
        else:
            return


def receive_with_file(peer: socket.socket, size: int) -> tuple[bytes, list[int]]:
    """Receive exactly `size` bytes, and the file descriptor that may come with them.

    Raises:
        EOFError: if the other process has closed the connection.
        OSError: likewise.
    """
    message, files, _, _ = socket.recv_fds(peer, size, 1)
    while len(message) < size:
        more = peer.recv(size - len(message), socket.MSG_WAITALL)
        if not more:
            raise EOFError("its process has ended")
        message += more
    return message, files
