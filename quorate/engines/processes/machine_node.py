"""A node whose workers are whole machines, so that only one copy of each message crosses the link between them.

All processes of a machine run the same program on the same values. The first one makes the program's calls, with the
first processes of the other machines, and passes each result on to the others of its own machine.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import torch
from torch import Tensor

from quorate.core.messages import Message, Ragged, size_in_bytes
from quorate.engines.processes.coroutines import Work
from quorate.engines.processes.identity import identify_kernel, identify_network
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.packing import concatenate_bytes, split
from quorate.engines.processes.point_to_point import GROUP_TAG

Machines = Sequence[Sequence[int]]
"""The ranks of each machine, in the order of their first ones."""

_NUMBER_VARIABLES = ("GROUP_RANK", "NODE_RANK", "SLURM_NODEID")  # of torchrun, Lightning and srun
_HOST = torch.device("cpu")


def describe_machine(node: ProcessNode) -> str:
    """Return a text that only the processes of this machine have.

    A launcher may start several nodes on one host, or one node in several containers, so its number decides there.
    Without a number, each container is a node, since the link between two of them may be slow.
    """
    number = next((os.environ[name] for name in _NUMBER_VARIABLES if name in os.environ), None)
    if number is None:
        return f"{identify_network()} {node.host}"
    return f"{identify_kernel()} {number}"


def group_by_machine(descriptions: Sequence[object]) -> Machines:
    """Return the machines, given a value for each rank that tells them apart."""
    machines: dict[object, list[int]] = {}
    for rank, description in enumerate(descriptions):
        machines.setdefault(description, []).append(rank)
    return list(machines.values())


class MachineNode:
    """One process's node among the machines; all processes must create it, and make the same calls in one order."""

    supports_point_to_point = True
    _writes_in_place = True

    def __init__(self, process: ProcessNode, machines: Machines) -> None:
        self.process = process
        self.machines = machines
        self.rank = next(number for number, ranks in enumerate(machines) if process.rank in ranks)
        self.size = len(machines)
        self.inside: Any = process.among(machines[self.rank])
        """The node of this machine's processes."""
        self._across: Any = None
        if self.inside.rank == 0:
            self._across = process.among([ranks[0] for ranks in machines])
        self._has_hops: bool | None = None
        self.between_gpus = process.between_gpus
        self.now = process.now
        self.compute = process.compute
        self.should_checkpoint = process.should_checkpoint
        self.evaluates = process.evaluates

    @property
    def across(self) -> Any:
        """The node of the machines' first processes; None on the others."""
        return self._across

    def among(self, ranks: Sequence[int]) -> MachineNode:
        """Return this node, since no program of a loop leaves a machine out."""
        assert list(ranks) == list(range(self.size))
        return self

    def count_calls_within(self, count: int = 0) -> AbstractContextManager[None]:
        """Return a context for calls that not all processes make; by their counts, they tell who waits for whom."""
        return self.process._count_calls_as(count)

    def _call[T](self, start: Callable[[Any], Work[Any]], pass_on: Callable[[Any], T]) -> Work[T]:
        """Start a call on the first process. When it is awaited, `pass_on` gets its result, and None elsewhere."""
        with self.count_calls_within(1):
            work = None if self._across is None else start(self._across)
        results = []

        def block() -> None:
            with self.count_calls_within():
                results.append(pass_on(None if work is None else work.wait()))

        return Work(results.pop, block)

    def _connect_peers(self, are_needed: bool) -> None:
        """Open the connections between all pairs of processes, since a first process that uses any waits for all."""
        if are_needed:
            self.process.connections().open()

    def _broadcast(self, tensor: Tensor) -> Tensor:
        if self.inside.size > 1 and tensor.numel():
            self.inside._broadcast(tensor).wait()
        return tensor

    def _pass_messages(self, messages: list[Message] | None, like: Sequence[Message]) -> list[Message]:
        """Return the first process's messages, on the devices of `like`, which has tensors of their shapes."""
        if messages is not None and self.inside.size == 1:
            return messages
        expected = [tensor for message in (messages or like) for tensor in message]
        if any(isinstance(each, Ragged) for each in like):
            lengths = self._broadcast(torch.tensor([len(each) for each in expected], device=_HOST)).tolist()
            pairs = zip(expected, lengths, strict=True)
            if messages is None:
                expected = [each.new_empty((length, *each.shape[1:])) for each, length in pairs]
        if messages is not None:
            self._broadcast(concatenate_bytes([each.cpu() for each in expected], _HOST))
            return messages
        packed = self._broadcast(torch.empty(size_in_bytes(tuple(expected)), dtype=torch.uint8, device=_HOST))
        pairs = zip(split(packed, tuple(expected)), expected, strict=True)
        tensors = (each if template.is_meta else each.to(template.device) for each, template in pairs)
        return [type(message)(next(tensors) for _ in message) for message in like]

    def all_reduce(self, tensor: Tensor, scale: float = 1.0) -> Work[Tensor]:
        """Sum the tensors of the machines' first processes, in place."""
        return self._call(lambda across: across.all_reduce(tensor, scale), lambda _: self._broadcast(tensor))

    def sum_over_processes(self, tensor: Tensor, scale: float = 1.0) -> Work[Tensor]:
        """Sum the tensors of all processes in place, first within each machine."""
        with self.count_calls_within():
            self.inside.all_reduce(tensor, scale).wait()
        return self.all_reduce(tensor)

    def zeros(self, numel: int, like: Tensor) -> Tensor:
        """Return a zero tensor (numel,) with the dtype and device of another one."""
        return torch.zeros(numel, dtype=like.dtype, device=like.device)

    def all_gather(self, message: Message, like: Message | None = None) -> Work[list[Message]]:
        """Gather one message of each machine."""
        self._connect_peers(like is not None or isinstance(message, Ragged))
        pass_on = partial(self._pass_messages, like=[message] * self.size)
        return self._call(lambda across: across.all_gather(message, like), pass_on)

    def _gather_numbers(self, own: Tensor) -> Tensor:
        rows = own.new_empty(self.size, len(own))
        with self.count_calls_within(1):
            if self._across is not None:
                rows = self._across._gather_numbers(own)
            return self._broadcast(rows)

    def all_to_all(self, messages: Sequence[Message], like: Sequence[Message]) -> Work[list[Message]]:
        """Send one message to each machine, and return each machine's message to this one."""
        expected = [messages[rank] if rank == self.rank else each for rank, each in enumerate(like)]
        pass_on = partial(self._pass_messages, like=expected)
        return self._call(lambda across: across.all_to_all(messages, like), pass_on)

    def send(self, dst: int, message: Message, tag: int = GROUP_TAG) -> Work[None]:
        """Send a message to a machine."""
        self._connect_peers(tag != GROUP_TAG)
        return self._call(lambda across: across.send(dst, message, tag), lambda _: None)

    def recv(self, src: int, like: Message, tag: int = GROUP_TAG) -> Work[tuple[int, Message]]:
        """Receive a message from a machine."""

        def pass_on(received: tuple[int, Message] | None) -> tuple[int, Message]:
            (message,) = self._pass_messages(None if received is None else [received[1]], [like])
            return src, message

        self._connect_peers(tag != GROUP_TAG)
        return self._call(lambda across: across.recv(src, like, tag), pass_on)

    def _open_hops(self) -> Callable[..., Work[list[Message]]]:
        """Return the `StartHops` of the machines; see `quorate.exchange.collectives.common.two_hops`."""
        start_across = None if self._across is None else self._across._open_hops()
        return partial(self._start_hops, start_across)

    def _start_hops(
        self,
        start_across: Any,
        parts: Sequence[Message],
        combine: Callable[[list[Message]], Message],
        like: Sequence[Message],
        lane: int,
        wait: Callable[[], None] | None = None,
    ) -> Work[list[Message]]:
        first_hop: list[Message] = []

        def keep_and_combine(received: list[Message]) -> Message:
            first_hop.extend(received)
            return combine(received)

        def pass_on(results: list[Message] | None) -> list[Message]:
            if results is None and wait is not None:
                wait()
            if any(like):
                return self._pass_messages(results, like)
            # Without a second hop, `combine` itself takes the result.
            received = self._pass_messages(first_hop or None, [parts[self.rank]] * self.size)
            if results is None:
                combine(received)
            return list(like)

        return self._call(lambda _: start_across(parts, keep_and_combine, like, lane, wait), pass_on)

    def _are_hops_connected(self) -> bool:
        if self._has_hops is None:
            with self.count_calls_within():
                own = self._across is not None and self._across._are_hops_connected()
                self._has_hops = bool(self._broadcast(torch.tensor([int(own)], device=_HOST)))
        return self._has_hops
