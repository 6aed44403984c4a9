"""Detects illegal writes to tensors: shared tensors are copied, and donated tensors are overwritten with NaN.

A correct program gives the same bits with and without the checks; a wrong one stops, or computes NaN.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.messages import Message
from quorate.core.node import GatheredMessages
from quorate.core.torch_internals import count_writes, get_view_base
from quorate.core.trees import map_tree
from quorate.engines.simulator.event_loop import Future

_WATCHED = 256  # received tensors per rank that are checked for writes
_READING = {"send": "sending", "all_gather": "sending", "compute": "computing with"}


class _Watched(NamedTuple):
    """A received tensor. Its `alias` shares the count of writes, and shows them after the rank has dropped it."""

    tensor: weakref.ref[Tensor]
    alias: Tensor
    version: int
    source: str


class AliasingChecker:
    """Detects in-place writes to shared, in-flight or donated tensors, for all ranks of a simulation."""

    def __init__(self) -> None:
        self._received: dict[int, deque[_Watched]] = {}
        self._lent: dict[int, tuple[list[Tensor], list[int]]] = {}

    def copies(self, tree: Any) -> Any:
        """Return a state with copies of all tensors."""
        if isinstance(tree, Mapping):
            return {name: self.copies(value) for name, value in tree.items()}
        return tree.clone() if isinstance(tree, Tensor) else tree

    def track_received(self, rank: int, source: str, message: Message) -> Message:
        """Return a rank's own copy of a received message, and watch that copy for writes."""
        own = _clones(message)
        for tensor in own:
            self._watch(rank, source, tensor)
        return own

    def _track_gathered(self, rank: int, gathered: GatheredMessages) -> list[Message]:
        """Return a rank's own, watched copies of the messages of an all-gather."""
        return _OwnMessages(gathered, lambda message: self.track_received(rank, "all_gather", message))

    def _watch(self, rank: int, source: str, tensor: Tensor) -> None:
        received = self._received.setdefault(rank, deque(maxlen=_WATCHED))
        received.append(_Watched(weakref.ref(tensor), tensor.detach(), count_writes(tensor), source))

    def track_inputs(self, rank: int, future: Future[Any], given: Any) -> None:
        """Start watching the tensors that a call reads, to detect writes before the call is complete."""
        self.check(rank)
        tensors: list[Tensor] = []
        _for_each(given, tensors.append)
        self._lent[id(future)] = tensors, [count_writes(tensor) for tensor in tensors]

    def check_inputs_unchanged(self, rank: int, future: Future[Any]) -> None:
        """Stop watching a completed call's input tensors, and raise if one was modified meanwhile.

        Raises:
            RunError: if a tensor was modified; it names the rank and the source location of the call.
        """
        tensors, versions = self._lent.pop(id(future), ([], []))
        if [count_writes(tensor) for tensor in tensors] != versions:
            raise RunError(
                f"rank {rank} wrote to a tensor that it was still {_READING[future.method]}, by the call at"
                f" {future.place}",
                f"await the `{future.method}` first, or clone the tensor",
            )

    def copy_for_send(self, rank: int, future: Future[Any], message: Message) -> Message:
        """Return a copy of a message to send, and watch the original for writes until the send is complete."""
        self.track_inputs(rank, future, message)
        return _clones(message)

    def copy_for_collective(self, rank: int, future: Future[Any], given: Any) -> Any:
        """Return a copy of a rank's input to a collective; the original input of an all-reduce is poisoned."""
        if future.method != "all_reduce":
            return self.copy_for_send(rank, future, given)
        self.check(rank)
        copy = given.clone()
        self._poison(rank, given)
        return copy

    def copy_result(self, rank: int, future: Future[Any], result: Any) -> Any:
        """Return a copy of a computation's result, and poison its arguments if they were donated."""
        self.check(rank)
        request = future.arguments
        result = _copy(result)
        if request.donate:
            _for_each(request.args, lambda tensor: self._poison(rank, tensor))
            _for_each(result, lambda tensor: self._watch(rank, "a donated computation", tensor))
        return result

    def check(self, rank: int) -> None:
        """Check that a rank has not written to a tensor that it received.

        Raises:
            RunError: naming the rank, and the call that the tensor came from.
        """
        received = self._received.get(rank, ())
        for _, alias, version, source in received:
            if count_writes(alias) != version:
                raise RunError(
                    f"rank {rank} wrote to a tensor that it got from {source}, which other ranks may share",
                    "clone it first, or give it to `compute(..., donate=True)`",
                )
        # Tensors that the rank has dropped would cost memory, and time in each check.
        self._received[rank] = deque((each for each in received if each.tensor() is not None), maxlen=_WATCHED)

    def _poison(self, rank: int, tensor: Tensor) -> None:
        """Overwrite a donated tensor with NaN, so that any later use shows, and stop watching it.

        A tensor that is not floating-point is overwritten with 0.
        """
        tensor.fill_(float("nan") if tensor.is_floating_point() else 0)
        received = self._received.get(rank)
        if received is not None:
            # A collective may return a received tensor in another shape, and a view shares the count of writes.
            base = get_view_base(tensor)
            whole = base if base is not None and base.numel() == tensor.numel() else tensor
            kept = [each for each in received if each.tensor() is not tensor and each.tensor() is not whole]
            self._received[rank] = deque(kept, maxlen=_WATCHED)


class _OwnMessages(GatheredMessages):
    """A rank's copies of gathered messages, made when it reads them.

    As without the checks, one rank aggregates for all. Otherwise the time would grow with the square of the ranks, and
    an aggregator would report its scores once for each.
    """

    def __init__(self, shared: GatheredMessages, copy: Callable[[Message], Message]) -> None:
        super().__init__(shared)
        self._shared = shared
        self._copy = copy

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return [self[each] for each in range(len(self))[index]]
        if super().__getitem__(index) is self._shared[index]:
            self[index] = self._copy(self._shared[index])
        return super().__getitem__(index)

    def __iter__(self) -> Iterator[Message]:
        return (self[index] for index in range(len(self)))

    def once(self, make: Callable[[], Any], *by: object) -> Any:
        """Return this rank's copy of a result that all ranks share."""
        result = self._shared.once(lambda: _copy(make()), *by)  # `make` may return a tensor of its own rank
        if isinstance(result, Tensor):
            return self._copy((result,))[0]
        return _copy(result)


def _clones(message: Message) -> Message:
    """Return a message of the same type with every tensor cloned."""
    return type(message)(tensor.clone() for tensor in message)


def _copy(value: Any) -> Any:
    """Clone the tensors in a tensor, mapping or nested tuple; return any other value unchanged."""
    if isinstance(value, Tensor):
        return value.clone()
    if isinstance(value, Mapping):
        return map_tree(Tensor.clone, value)
    return tuple(_copy(each) for each in value) if isinstance(value, tuple) else value


def _for_each(value: Any, function: Callable[[Tensor], object]) -> None:
    """Call a function on every tensor in nested mappings and tuples."""
    if isinstance(value, Tensor):
        function(value)
    elif isinstance(value, Mapping):
        for each in value.values():
            _for_each(each, function)
    elif isinstance(value, tuple):
        for each in value:
            _for_each(each, function)
