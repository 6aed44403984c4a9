"""Primary-backup replication of a parameter server's range, so that the run survives the loss of a server.

Workers talk to the range's primary. It sends each aggregated gradient to the replica, together with the workers'
clocks, and both apply the same optimizer step. The primary replies to a worker only when the replica has acknowledged
that step, so a reply means that both copies have the update.

If the primary is lost, the replica serves the range, and each worker that has no reply repeats its push there. The
clocks tell whether that update has been applied already, so none is applied twice. Servers are assumed to stop when
they fail.

Source: Li et al., "Scaling distributed machine learning with the parameter server", OSDI 2014, sections 4.4
(replication after aggregation) and 4.5 (clocks reject repeated messages).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from enum import IntEnum
from functools import partial
from math import nan
from typing import Any, NamedTuple

import safetensors.torch
import torch
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.messages import Message
from quorate.core.node import Departed, Node
from quorate.core.trees import Tree, branch, leaves, map_tree, nest
from quorate.programs.parameter_servers.shard import FINAL, ParameterShard

_NONE = -1  # in a record: no step, or the clock of a worker that has left
_FINISHED = -1  # in place of a worker's clock: it has the final parameters
_MAX_STATE_BYTES = 1 << 36
_RESUME = "`quorate resume` continues from the last checkpoint; `checkpoint` in [record] sets the steps between two"


class _Kind(IntEnum):
    """The kinds of messages about a range. A receive takes one shape, so a short message announces each long one."""

    PUSH = 0
    CLOCK = 1
    REPLY = 2
    GRADIENT = 3
    RECORD = 4
    ACKNOWLEDGEMENT = 5
    STATE = 6


class Copies(NamedTuple):
    """The ranks of the two servers that hold a range."""

    primary: int
    replica: int

    def tag(self, kind: _Kind) -> int:
        """Return the tag of a kind of message about this range."""
        return FINAL + 1 + self.primary * len(_Kind) + kind


def _pack_numbers(*numbers: int) -> Message:
    return (torch.tensor(numbers, dtype=torch.int64, device="cpu"),)


async def _wait_for_sends(sends: Iterable[Awaitable[None]]) -> None:
    """Wait until messages have been sent, or their receivers are lost."""
    for sending in list(sends):
        with suppress(Departed):
            await sending


class RangeClient:
    """A worker's connection to whichever server holds a range at present."""

    def __init__(self, node: Node, copies: Copies) -> None:
        self._node = node
        self._copies = copies
        self._server = copies.primary

    async def push_and_pull(self, update: Message, clock: int, like: Message) -> Message:
        """Push an encoded update, and return the server's reply.

        Raises:
            RunError: if both copies of the range are lost.
        """
        primary, replica = self._copies
        if self._server == primary:
            with suppress(Departed):
                return await self._request(update, clock, like)
            self._server = replica
        try:
            return await self._request(update, clock, like)
        except Departed as departure:
            raise _make_loss_error(self._copies) from departure

    async def _request(self, update: Message, clock: int, like: Message) -> Message:
        node = self._node
        tag = self._copies.tag
        reply = node.recv(self._server, like, tag(_Kind.REPLY))
        # The clock comes second, so that a server never waits for one worker's slow transfer while others are ready.
        pushing = node.send(self._server, update, tag(_Kind.PUSH))
        announcing = node.send(self._server, _pack_numbers(clock), tag(_Kind.CLOCK))
        await _wait_for_sends([pushing, announcing])
        _, message = await reply
        return message

    async def finish(self) -> None:
        """Tell both servers that this worker will not ask again; until then, the replica has to stay."""
        tag = self._copies.tag(_Kind.CLOCK)
        await _wait_for_sends(self._node.send(rank, _pack_numbers(_FINISHED), tag) for rank in self._copies)


def _make_loss_error(copies: Copies) -> RunError:
    return RunError(
        f"the servers of ranks {min(copies)} and {max(copies)} are both lost, and with them all copies of a range"
        " of the parameters",
        _RESUME,
    )


class ReplicatedShard(ParameterShard):
    """One of the two copies of a range; the other arguments are those of `ParameterShard`."""

    def __init__(self, *arguments: Any, copies: Copies, **settings: Any) -> None:
        super().__init__(*arguments, **settings)
        self._copies = copies
        if self._backup:  # rounds go on without a worker that still waits for a barrier's parameters
            self._steps_on_copies = True
        self._has_replica = self._node.rank == copies.primary
        self._replicated_clock = self._workers.reached
        self._pushed_clocks: dict[int, int] = {}
        self._barrier_reply: Message = ()

    async def serve(self, until: int) -> None:
        """Follow the primary as long as there is one, and then serve the workers until all have finished."""
        if self._node.rank == self._copies.replica:
            with suppress(Departed):
                await self._follow_primary(until)
        workers = self._workers
        tag = self._copies.tag
        like = self._exchange.emits(self.parameters)
        finished = set[int]()
        while self._is_recorded and not finished.issuperset(workers.clocks):
            try:
                src, (clock,) = await self._node.recv(None, _pack_numbers(0), tag(_Kind.CLOCK))
                if int(clock) == _FINISHED:
                    self._require_updates(src, until)
                    finished.add(src)
                else:
                    _, update = await self._node.recv(src, like, tag(_Kind.PUSH))
                    self._require_updates(src, int(clock) - 1)
                    self._pushed_clocks[src] = int(clock)
                    await self._push(src, tuple(update), int(clock))
            except Departed as departure:
                workers.remove(departure.rank)
            if self._is_recorded:
                await self._advance()
        await workers.wait_for_replies()

    def _require_updates(self, src: int, acknowledged: int) -> None:
        """Refuse to serve a worker with a copy that lacks updates for which that worker has had replies.

        That happens only if the primary has taken its replica for lost, as after a suspension, and has then failed.
        """
        if self._workers.clocks.get(src, acknowledged) < acknowledged:
            raise RunError(
                f"rank {self._node.rank} can't take over from the lost server of rank {self._copies.primary}, which had"
                " taken it for lost before: its replica lacks updates",
                _RESUME,
            )

    @property
    def _is_recorded(self) -> bool:
        """Whether rank 0 is present. Without it, the run ends."""
        return 0 in self._workers.clocks

    async def _follow_primary(self, until: int) -> None:
        """Apply the primary's steps until all workers have reached a clock.

        Raises:
            Departed: if the primary is lost.
        """
        node = self._node
        workers = self._workers
        primary = self._copies.primary
        tag = self._copies.tag
        while self._is_recorded and workers.reached < until:
            _, (record,) = await node.recv(primary, self._make_record(_NONE), tag(_Kind.RECORD))
            step, *clocks = record.tolist()
            gradient = None
            if step != _NONE:
                _, (gradient,) = await node.recv(primary, (self.parameters,), tag(_Kind.GRADIENT))
            acknowledging = node.send(primary, _pack_numbers(step), tag(_Kind.ACKNOWLEDGEMENT))
            workers.clocks = {rank: clock for rank, clock in zip(self._weights, clocks, strict=True) if clock != _NONE}
            if gradient is not None:
                await super()._step(gradient, step)
            await _wait_for_sends([acknowledging])
            if self._is_recorded:
                await self._advance()

    def _make_record(self, step: int) -> Message:
        """Return the message that announces a step to the replica, with the workers' clocks after that step."""
        clocks = self._workers.clocks
        return _pack_numbers(step, *(clocks.get(rank, _NONE) for rank in self._weights))

    async def _step(self, gradient: Tensor, step: int) -> None:
        """Apply an optimizer step here and on the replica, at the same time."""
        if not self._has_replica:
            await super()._step(gradient, step)
            return
        replicating = self._node.spawn(self._replicate(step, gradient.clone()))  # the step overwrites its gradient
        await super()._step(gradient, step)
        await replicating

    async def _replicate(self, step: int, gradient: Tensor | None = None) -> None:
        """Send the clocks and a step's gradient to the replica, and wait until it has them or is lost."""
        node = self._node
        replica = self._copies.replica
        tag = self._copies.tag
        self._replicated_clock = self._workers.slowest
        acknowledgement = node.recv(replica, _pack_numbers(step), tag(_Kind.ACKNOWLEDGEMENT))
        sends = [node.send(replica, self._make_record(step), tag(_Kind.RECORD))]
        if gradient is not None:
            sends.append(node.send(replica, (gradient,), tag(_Kind.GRADIENT)))
        await _wait_for_sends(sends)
        try:
            await acknowledgement
        except Departed:
            self._has_replica = False

    async def _advance_clocks(self) -> None:
        """Advance the clocks on the replica first, since the loss of the slowest worker moves them without a step."""
        workers = self._workers
        if self._has_replica and workers.slowest > self._replicated_clock:
            await self._replicate(_NONE)
        if workers.slowest > workers.reached and workers.is_barrier(workers.slowest):
            self._barrier_reply = (self.parameters, *_pack_numbers(workers.slowest))
        await super()._advance_clocks()

    def _reply(self, rank: int) -> None:
        """Send the parameters to a worker. At a barrier, they are that barrier's, even if others have gone on since."""
        workers = self._workers
        message = (self.parameters, *_pack_numbers(workers.reached))
        if workers.is_barrier(self._pushed_clocks[rank]):
            message = self._barrier_reply
        workers.reply(rank, message, self._copies.tag(_Kind.REPLY))


class ReplicatedServer:
    """A server that holds two ranges: its own, and the replica of its predecessor's.

    Args:
        start: the clock of all workers at the start.
        own: this rank's restored state.
    """

    def __init__(self, node: Node, ranges: Sequence[Copies], start: int, own: Tree) -> None:
        self._node = node
        self._held = [copies for copies in ranges if node.rank in copies]
        self._start = start
        self._saved = branch(own, "ranges")
        self._committed = start
        self._clocks = dict.fromkeys(self._held, start)
        self._states: dict[tuple[Copies, int], Tree] = {}

    async def serve(self, steps: int, describe_shard: Callable[[int], Mapping[str, Any]]) -> None:
        """Serve both ranges to the end of the run.

        Args:
            describe_shard: returns the arguments of `ParameterShard` for the range of a primary.
        """
        shards = []
        for copies in self._held:
            arguments = describe_shard(copies.primary)
            state = await self._restore_state(copies, arguments["parameters"].device)
            on_clock = partial(self._commit, copies)
            shards.append(ReplicatedShard(**arguments, optimizer_state=state, on_clock=on_clock, copies=copies))
        first, second = shards
        service = self._node.background(second.serve(steps))
        await first.serve(steps)
        await service

    def _commit(self, copies: Copies, clock: int, state: Tree) -> None:
        """Note that a range has reached a clock, and commit the steps that both ranges have done."""
        self._clocks[copies] = clock
        if self._node.should_checkpoint(clock):
            # The next step works in place, and may come before the others have noticed that a server is lost.
            state = map_tree(Tensor.clone, state)
            # The clock tells a state without tensors, such as plain SGD's, from one that is missing.
            self._states[copies, clock] = {"clock": torch.tensor(clock, device="cpu"), "optimizer": state}
        while self._committed < min(self._clocks.values()):
            self._committed += 1
            saved: dict[str, Tree] = {}
            if self._node.should_checkpoint(self._committed):
                saved = {str(each.primary): self._states.pop((each, self._committed)) for each in self._held}
            self._node.commit(self._committed, nan, {}, {"ranges": saved})

    async def _restore_state(self, copies: Copies, device: torch.device) -> Tree:
        """Return a range's optimizer state. A server that was lost before the checkpoint gets it from the other one.

        Raises:
            RunError: if neither has it.
        """
        if not self._start:
            return {}
        node = self._node
        (other,) = set(copies) - {node.rank}
        tag = copies.tag(_Kind.STATE)
        saved = branch(self._saved, str(copies.primary))
        with suppress(Departed):
            await _wait_for_sends([node.send(other, _pack_numbers(bool(saved)), tag)])
            _, (other_has_state,) = await node.recv(other, _pack_numbers(0), tag)
            if saved and not other_has_state:
                await _send_tree(node, other, saved, tag)
            elif other_has_state and not saved:
                saved = await _receive_tree(node, other, tag, device)
        if not saved:
            raise _make_loss_error(copies)
        return branch(saved, "optimizer")


async def _send_tree(node: Node, dst: int, tree: Tree, tag: int) -> None:
    """Send a state whose names and shapes the receiver does not know."""
    tensors = {name: tensor.to("cpu", copy=True).contiguous() for name, tensor in leaves(tree)}
    content = torch.frombuffer(bytearray(safetensors.torch.save(tensors)), dtype=torch.uint8)
    await node.send(dst, _pack_numbers(len(content)), tag)
    await node.send(dst, (content,), tag)


async def _receive_tree(node: Node, src: int, tag: int, device: torch.device) -> Tree:
    """Receive the state that `_send_tree` sends."""
    _, (length,) = await node.recv(src, _pack_numbers(0), tag)
    if not 0 < int(length) <= _MAX_STATE_BYTES:
        raise RunError(f"rank {src} announced a state of {int(length)} bytes; the limit is {_MAX_STATE_BYTES}")
    _, (content,) = await node.recv(src, (torch.empty(int(length), dtype=torch.uint8, device="cpu"),), tag)
    tensors = safetensors.torch.load(content.numpy().tobytes())
    return nest({name: tensor.to(device, copy=True) for name, tensor in tensors.items()})
