"""Packs messages of several tensors for a process group, whose calls take one tensor each."""

from __future__ import annotations

import datetime
from collections.abc import Callable, Sequence
from functools import partial
from hashlib import blake2b
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from quorate.core.errors import QuorateError, RunError
from quorate.core.messages import RAGGED_BYTES, Message, Ragged, describe_message, size_in_bytes
from quorate.core.torch_internals import get_source_rank
from quorate.engines.processes.coroutines import Work
from quorate.engines.processes.interruptible_wait import SENT_AT_ONCE, wait
from quorate.engines.processes.unawaited_sends import Sending, UnawaitedSends

AllGather = Callable[[Message], Work[list[Message]]]
Group = Callable[[torch.device], Any]


def _default_group(_: torch.device) -> None:
    """Return None, which selects torch.distributed's default process group, for any device."""
    return


def _group_or_world(group: Any) -> Any:
    return group if group is not None else dist.group.WORLD


def pack(message: Message) -> Tensor:
    """Return a message as one contiguous tensor: a single tensor unchanged, several as their concatenated bytes.

    On a GPU, a single one is also sent as bytes, because NCCL lacks some types of integers.
    """
    if len(message) == 1:
        return _as_byte_tensor(message[0]) if message[0].is_cuda else message[0].contiguous()
    return torch.cat([_as_byte_tensor(tensor) for tensor in message])


def concatenate_bytes(tensors: Sequence[Tensor], device: torch.device) -> Tensor:
    """Return the concatenated bytes of any number of tensors on a device."""
    return torch.cat([torch.empty(0, dtype=torch.uint8, device=device), *map(_as_byte_tensor, tensors)])


def unpack(packed: Tensor, like: Message) -> Message:
    """Invert `pack`; the tensors own their memory."""
    if len(like) == 1:
        return (packed.view(like[0].dtype).view(like[0].shape) if packed.is_cuda else packed,)
    return split(packed, like)


def receive_buffer(like: Message) -> Tensor:
    """Return an uninitialised tensor for a packed message of these shapes and dtypes."""
    if len(like) == 1:
        return torch.empty_like(like[0], memory_format=torch.contiguous_format, device="cpu")
    return torch.empty(size_in_bytes(like), dtype=torch.uint8, device="cpu")


def _as_byte_tensor(tensor: Tensor) -> Tensor:
    """Return a tensor's raw bytes as a flat uint8 tensor, copying only if it is not contiguous."""
    return tensor.contiguous().reshape(-1).view(torch.uint8)


def split(packed: Tensor, like: Message) -> Message:
    """Copy tensors of the shapes and dtypes of `like` out of their concatenated bytes."""
    tensors, offset = [], 0
    for each in like:
        size = size_in_bytes((each,))
        tensor = torch.empty(each.shape, dtype=each.dtype, device=packed.device)
        tensor.reshape(-1).view(torch.uint8).copy_(packed[offset : offset + size])
        tensors.append(tensor)
        offset += size
    return tuple(tensors)


def type_signature(message: Message) -> int:
    """Return a hash of a message's shapes and dtypes, which the receiver compares with the one that it expects."""
    return int.from_bytes(blake2b(describe_message(message).encode(), digest_size=8).digest(), "big") >> 1


def signature_tensor(message: Message) -> Tensor:
    """Return the type signature as a tensor, int64 of shape (1,)."""
    return torch.tensor([type_signature(message)], device="cpu")


class GroupSend:
    """A message that is being sent to a rank: its type signature, then its bytes.

    Args:
        dst: the receiver's rank within the process group.
        unawaited: keeps the send alive if nobody waits for it.
        check: raises an error if the receiver has failed.
        group: returns the process group for tensors on a device; None for the default one.
        timeout: timeout for each tensor; None for the process group's default.
    """

    def __init__(
        self,
        message: Message,
        dst: int,
        unawaited: UnawaitedSends,
        check: Callable[[], None],
        group: Group = _default_group,
        timeout: datetime.timedelta | None = None,
    ) -> None:
        """Start sending a message's type signature, then its packed bytes, to rank `dst` of the process group."""
        tensors = signature_tensor(message), pack(message)
        works = [dist.isend(each, group=group(each.device), group_dst=dst) for each in tensors]
        self._sending = Sending(works, tensors, unawaited, check, size_in_bytes(message), timeout)

    def wait(self) -> None:
        """Block until the message's tensors may be modified again."""
        self._sending.wait()


class GroupReceive:
    """A pending receive from a rank or, if `src` is None, from any.

    The type signature is checked here, since gloo accepts a shorter message or another dtype without an error.

    Args:
        check: raises an error if the sender has failed.
        group, timeout: see `GroupSend`.
        ranks: global ranks of the group's members.
    """

    def __init__(
        self,
        like: Message,
        src: int | None,
        check: Callable[[], None],
        group: Group = _default_group,
        ranks: Sequence[int] | None = None,
        timeout: datetime.timedelta | None = None,
    ) -> None:
        """Post the receives of a message's type signature and bytes; if `src` is None, only of the signature."""
        self._timeout = () if timeout is None else (timeout,)
        self._like, self.src, self._check, self._group, self._ranks = like, src, check, group, ranks
        self._signature, self._buffer = torch.empty(1, dtype=torch.int64, device="cpu"), receive_buffer(like)
        self._bytes: Any = None
        if src is None:
            self._first: Any = _group_or_world(group(self._signature.device)).recv_anysource([self._signature], 0)
        else:
            self._first, self._bytes = self._receive(self._signature, src), self._receive(self._buffer, src)

    def _receive(self, into: Tensor, src: int) -> Any:
        """Post an asynchronous receive from `src` into a tensor, and return torch's work handle."""
        return dist.irecv(into, group=self._group(into.device), group_src=src)

    def wait(self) -> None:
        """Block until the message has arrived.

        Raises:
            QuorateError: if it does not have the expected shapes and dtypes.
        """
        self._first.wait(*self._timeout)
        if self.src is None:
            self.src = get_source_rank(self._first)
        if not torch.equal(self._signature, signature_tensor(self._like)):
            rank = self.src if self._ranks is None else self._ranks[self.src]
            raise QuorateError(
                f"expected {describe_message(self._like)} from rank {rank}, but received another message"
            )
        if self._bytes is None:
            self._bytes = self._receive(self._buffer, self.src)
        if self._buffer.nbytes <= SENT_AT_ONCE:
            self._bytes.wait(*self._timeout)
        else:
            wait(partial(self._bytes.wait, *self._timeout), self._check)

    def message(self) -> Message:
        """Return the message, once it has arrived."""
        return unpack(self._buffer, self._like)


def gather_ragged(all_gather: AllGather, message: Ragged, like: Message | None) -> Work[list[Message]]:
    """All-gather ragged messages by padding them to the size of the longest.

    A first all-gather, which is complete when this function returns, distributes the numbers of rows.

    Args:
        all_gather: an all-gather function that requires messages of equal size.
        like: template that limits the rows of each tensor; None applies only the general limit for ragged messages.

    Raises:
        RunError: naming the rank whose message is too long.
    """
    gathered = all_gather((torch.tensor([len(tensor) for tensor in message], device="cpu"),)).wait()
    templates = [_ragged_template(message, like, rank, rows.tolist()) for rank, (rows,) in enumerate(gathered)]
    padded = torch.zeros(max(map(size_in_bytes, templates)), dtype=torch.uint8, device="cpu")
    offset = 0
    for tensor in message:
        size = size_in_bytes((tensor,))
        padded[offset : offset + size] = _as_byte_tensor(tensor)
        offset += size
    work = all_gather((padded,))
    return Work(
        lambda: [Ragged(split(each, template)) for (each,), template in zip(work.wait(), templates, strict=True)],
        lambda: _block(work),
    )


def _block(work: Work[list[Message]]) -> None:
    """Wait for a `Work` to complete, discarding its result."""
    work.wait()


def _ragged_template(message: Ragged, like: Message | None, rank: int, rows: list[int]) -> Ragged:
    """Return meta tensors with the shapes of a rank's ragged message, given its numbers of rows.

    Raises:
        RunError: if it has more rows, or bytes, than it may have.
    """
    limits = [len(tensor) for tensor in like] if like is not None else [0] * len(message)
    template = Ragged(
        tensor.new_empty((max(0, count), *tensor.shape[1:]), device="meta")
        for tensor, count in zip(message, rows, strict=True)
    )
    allowed = all(0 <= count <= (limit or count) for count, limit in zip(rows, limits, strict=True))
    if not allowed or size_in_bytes(template) > RAGGED_BYTES:
        limit = f"{limits} are expected" if like is not None else f"{RAGGED_BYTES} bytes are allowed"
        raise RunError(f"rank {rank} sent {describe_message(message)} with {rows} rows, but at most {limit}")
    return template
