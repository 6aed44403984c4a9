"""The `Node`: a worker's interface to the other workers, the same on every engine.

A program is `async def program(node, training, exchange, ...) -> Tensor`. Every call on the node starts its work at
once and returns an awaitable, so the code between the call and its `await` overlaps with that work.

A message's tag selects its transport. Tag 0 uses the collectives of the backend (gloo, NCCL), in which all workers must
take part. Tags from 1 use point-to-point connections, which survive the failure of a peer.

Ownership of tensors:

- the argument of `all_reduce`, or of `compute(..., donate=True)`, is donated: it must not be used again;
- the argument of `send`, `all_gather` or a plain `compute` may be read, and, after the await, donated;
- a received tensor, or the result of a donated computation, may be shared with other workers: read it, or donate it.

The simulator's setting `check_aliasing` checks all three rules.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from typing import Any, Protocol

from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.messages import Message
from quorate.core.prng import Rand
from quorate.core.trees import Tree

MAX_FULL_MESH = 32
"""The largest number of workers that are all connected pairwise in cases where a ring would also do."""


class Departed(RunError):
    """Raised when a worker has failed or can no longer be reached.

    Args:
        rank: the departed worker's rank on the node whose call fails.
        rank_in_run: the departed worker's global rank, if the node belongs to a group (`Node.among`).
    """

    def __init__(self, rank: int, why: str, rank_in_run: int | None = None) -> None:
        """Build the error for a worker that has left, recording its rank in the group and in the whole run."""
        self.rank, self.why, self.rank_in_run = rank, why, rank if rank_in_run is None else rank_in_run
        super().__init__(f"rank {self.rank_in_run} has left: {why}")


class GatheredMessages(list[Message]):
    """The messages of an all-gather, as one list that all workers of a simulation share: see `once_in_simulation`."""

    def __init__(self, messages: Sequence[Message]) -> None:
        """Store the messages of an all-gather, with an empty cache for a result that simulated workers share."""
        super().__init__(messages)
        self._made: tuple[tuple[object, ...], Any] | None = None

    def once[T](self, make: Callable[[], T], *by: object) -> T:
        """Return the result of `make()`, reusing the previous result if the objects in `by` are the same as before."""
        if self._made is None or not all(one is other for one, other in zip(self._made[0], by, strict=True)):
            self._made = by, make()
        made: T = self._made[1]
        return made


def once_in_simulation[T](messages: Sequence[Message], function: Callable[[], T], *by: object) -> T:
    """Call a function of gathered messages; in a simulation, compute it only once for all workers.

    Args:
        by: the other objects that the result depends on; another worker's result is reused if they are identical.
    """
    return messages.once(function, *by) if isinstance(messages, GatheredMessages) else function()


class Node(Protocol):
    """One worker's connection to the others, whatever engine runs it."""

    @property
    def rank(self) -> int:
        """This worker's rank, 0 .. size - 1."""

    @property
    def size(self) -> int:
        """The number of workers."""

    @property
    def supports_point_to_point(self) -> bool:
        """Whether there are point-to-point connections, for tags from 1; the same on all workers."""

    def now(self) -> float:
        """Return seconds since the run began: virtual in the simulator, real elsewhere."""

    def secret(self) -> Rand:
        """Return a random stream that no other worker can predict; in a simulation, it is derived from the seed."""

    def compute[T](
        self, function: Callable[..., T], *args: Any, samples: float = 0, donate: bool = False
    ) -> Awaitable[T]:
        """Run a function on this worker, at the latest when the program awaits; functions run one at a time, in order.

        Args:
            function: a function that depends only on its arguments, and modifies none of them unless they are donated.
            samples: the number of training samples that it processes; the simulator charges time for them.
            donate: whether the caller gives up the arguments, so that the function may work in place.
        """

    def among(self, ranks: Sequence[int]) -> Node:
        """Return a node for a group of ranks, such as a row of a mesh, renumbered from 0 in the given order.

        Its messages and collectives match only those of the same group, so several groups, and the whole run, may use
        the same tags at the same time. Its other methods are those of this worker's node.

        All members, and no other workers, call this with the same list, preferably when the program starts. Real
        processes then connect in the background, and the first collective or message of tag 0 waits for the connection.
        A different order is a different group. The same list returns the same node, and the list of all ranks in order
        returns this node.

        Raises:
            RunError: if a rank does not exist or occurs twice, or this worker's rank is missing.
        """

    def send(self, dst: int, message: Message, tag: int = 0) -> Awaitable[None]:
        """Send tensors to a worker; messages of one tag arrive in the order in which they were sent.

        Args:
            message: the tensors; if it is `Ragged`, the number of rows may differ from message to message.
            tag: a number from 0 that separates messages of different purposes; a receiver takes one tag at a time. Real
                processes send tags from 1 on a direct connection, which other workers' failures don't break.

        Raises:
            Departed: when awaited, if the peer has left and the tag is not 0.
        """

    def recv(self, src: int | None, like: Message, tag: int = 0) -> Awaitable[tuple[int, Message]]:
        """Receive the next message from worker `src`, or from any worker if `src` is None.

        Args:
            like: tensors of the expected shapes and dtypes; any other message is an error. If it is `Ragged`, the
                message must be too, with any number of rows, or at most as many as `like` where that has rows.

        Returns:
            The sender's rank and the message.

        Raises:
            Departed: when awaited, if the peer has left and the tag is not 0; if `src` is None, once for each worker
                that leaves.
        """

    def all_reduce(self, tensor: Tensor, scale: float = 1.0) -> Awaitable[Tensor]:
        """Sum `scale * tensor` over all workers; every worker gets the same bits.

        All workers call the collectives (`all_reduce`, `all_gather`) in the same order, with equal shapes and dtypes.

        Args:
            tensor: this worker's term. It may be overwritten, so pass a clone of a tensor that you still need.
            scale: this worker's factor, applied before the sum.
        """

    def all_gather(self, message: Message, like: Message | None = None) -> Awaitable[list[Message]]:
        """Gather the messages of all workers on every worker, in rank order.

        Args:
            message: if it is `Ragged`, it is sent to every other worker by point-to-point connections.
            like: a template of the other workers' messages (of the largest, if ragged); None: only their dtypes are
                known. If it is given and there are few workers, all messages may use point-to-point connections.
        """

    def spawn[T](self, program: Coroutine[Any, Any, T]) -> Awaitable[T]:
        """Start a coroutine concurrently with the caller.

        Several coroutines on one rank make progress in the order in which they were started.
        """

    def background[T](self, program: Coroutine[Any, Any, T]) -> Awaitable[T]:
        """Start a background coroutine that serves messages with tags from 1; it must not call collectives.

        The coroutines of one worker never run in parallel: control switches only where one of them awaits or computes.
        """

    def sleep(self, seconds: float) -> Awaitable[None]:
        """Wait for the given seconds, virtual or real; this worker's other coroutines keep running."""

    def should_checkpoint(self, step: int) -> bool:
        """Return whether a checkpoint is taken when all workers have done `step` steps.

        A program with asynchronous workers pauses them before such a commit.
        """

    def evaluates(self, step: int) -> bool:
        """Return whether the model is evaluated at a step; at other steps, rank 0 need not commit its parameters."""

    def restore(self, shared: Tree, own: Tree) -> tuple[int, Tree, Tree]:
        """Return (steps done, shared state, own state): the given ones, or a checkpoint's when a run is resumed."""

    def commit(
        self, step: int, loss: float, shared: Tree, own: Tree, metrics: Mapping[str, float] | None = None
    ) -> None:
        """Declare a step done, between two exchanges: metrics, evaluations and checkpoints are taken here.

        Every worker commits every step; if the step is saved, with no message of its own still in flight.

        Args:
            step: the number of steps done, from 1.
            loss: this worker's training loss in the step; NaN if it does not train.
            shared: state that is equal on all workers at this step.
            own: this worker's state. On rank 0, one of the two holds `parameters`, the argument of `training.evaluate`,
                or `centre` if that is the model; see also `quorate.programs.with_ending`.
            metrics: additional metrics; only those of rank 0 are recorded.
        """
