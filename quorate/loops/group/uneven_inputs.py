"""DDP's `join()` and `torch.distributed.algorithms.Join` within a loop, for workers with unequal numbers of batches.

PyTorch lets a worker without inputs repeat the collective calls of DDP, which a loop does not make. So the loop takes
over each `Join` of its model. The workers that still train announce whatever may communicate, and those that have
joined do the same without gradients. As with DDP, their optimizers make no steps.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from enum import IntEnum
from functools import partial
from typing import Any

from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel

from quorate.core.errors import QuorateError
from quorate.core.torch_internals import (
    divides_by_all_ranks,
    is_joining,
    list_joinables,
    set_joining,
    throws_on_early_termination,
)
from quorate.loops.group.optimizer_loop import OptimizerLoop
from quorate.loops.group.outside_state import BufferSync
from quorate.loops.group.program_adapter import UNLIMITED
from quorate.loops.group.replicated_model import ReplicatedModel
from quorate.loops.script.hooks import replace_attributes
from quorate.loops.script.sharding import get_local
from quorate.loops.script.writes import Writes


class Event(IntEnum):
    """What a worker does next."""

    JOINED = 0
    FORWARD = 1
    EXCHANGE = 2
    STEP = 3
    OTHER_JOINABLE = 4
    AVERAGE = 5


class UnevenInputs:
    """Runs the `Join` contexts of a model's DDP wrappers. Outside them, its methods do nothing."""

    def __init__(
        self, model: ReplicatedModel, loops: Sequence[OptimizerLoop], buffers: BufferSync, writes: Sequence[Writes]
    ) -> None:
        self._writes = writes
        self.wrappers: list[DistributedDataParallel] = []
        self._model = model
        self._loops = loops
        self._buffers = buffers
        self._traits = loops[0].traits
        self._size = model.everyone.node.size
        self._patches = ExitStack()
        self._changes = ExitStack()
        self._wrapper: Any = None  # the first one of the running `Join`
        self._others: list[tuple[Any, Any]] = []  # its other joinables, with their hooks
        self._active: list[int] = []  # the ranks that have announced the last event
        self._contributors: dict[OptimizerLoop, list[int]] = {}  # those with steps since the last synchronisation
        self._has_joined = False
        self._is_announced = False

    @property
    def is_joining(self) -> bool:
        """Whether the script is within a `Join`."""
        return self._wrapper is not None

    def add_wrapper(self, wrapper: DistributedDataParallel) -> None:
        """Take over the `Join` contexts of a wrapper, also one that encloses the loop."""
        if not self.wrappers:
            self._replace_join()
        self.wrappers.append(wrapper)
        if is_joining(wrapper) and self._wrapper is None:
            self._begin(wrapper)

    def _replace_join(self) -> None:
        """Replace the methods of `Join`, whose hooks can't tell a worker that the others have reached its end."""
        plain_enter: Any = Join.__enter__
        plain_exit = Join.__exit__
        plain_notify = Join.notify_join_context

        def find_own(join: Any) -> list[Any]:
            return [each for each, _ in list_joinables(join) if each in self.wrappers]

        def enter(join: Any) -> None:
            if find_own(join):
                self._enter(join, find_own(join)[0])
            else:
                plain_enter(join)

        def leave(join: Any, kind: Any, *error: Any) -> None:
            if not find_own(join):
                plain_exit(join, kind, *error)
                return
            try:
                if kind is None:
                    self.finish()
            finally:
                self._changes.close()
                for each in find_own(join):
                    set_joining(each, False)

        def notify(joinable: Any) -> Any:
            for number, (other, _) in enumerate(self._others):
                if other is joinable:
                    self.announce(Event.OTHER_JOINABLE, number)
                    return None
            return plain_notify(joinable)

        methods = {"__enter__": enter, "__exit__": leave, "notify_join_context": staticmethod(notify)}
        self._patches.enter_context(replace_attributes(Join, **methods))

    def _enter(self, join: Any, wrapper: DistributedDataParallel) -> None:
        """Begin a `Join` within the loop."""
        others = [(each, hook) for each, hook in list_joinables(join) if each not in self.wrappers]
        if any(isinstance(each, DistributedDataParallel) for each, _ in others):
            raise QuorateError(
                "`Join` has a `DistributedDataParallel` whose model is not that of this loop",
                "pass all its models to one `quorate.distributed`, in a `torch.nn.ModuleList`",
            )
        self._changes.close()
        self._begin(wrapper)
        self._changes.enter_context(replace_attributes(self, _others=others))

    def _begin(self, wrapper: DistributedDataParallel) -> None:
        """Make the loops announce what they do, until `_changes` is closed."""
        self._buffers.catch_up()
        self._active = list(range(self._size))
        self._contributors = {}
        if not self._traits.equal_replicas:
            self._contributors = dict.fromkeys(self._loops, self._active)
        change = self._changes.enter_context
        change(replace_attributes(self, _wrapper=wrapper, _has_joined=False, _is_announced=False))
        change(replace_attributes(self._buffers, source=0, is_paused=self._traits.equal_replicas))
        for number, loop in enumerate(self._loops):
            after_step = [*loop.events.after_step, partial(self._after_step, loop)]
            change(
                replace_attributes(loop.events, announce=partial(self._announce_step, number), after_step=after_step)
            )
            change(replace_attributes(loop.training, weights=loop.training.weights, is_uneven=False))

    def close(self) -> None:
        """Give `Join` its own methods again, without communication."""
        self._changes.close()
        self._patches.close()

    def before_forward(self, wrapper: DistributedDataParallel) -> None:
        """Announce the forward pass of a wrapper."""
        self.announce(Event.FORWARD, flag=wrapper.require_forward_param_sync and self._traits.equal_replicas)

    def _announce_step(self, number: int, is_update: bool, is_scaled: bool) -> None:
        self.announce(Event.STEP if is_update else Event.EXCHANGE, number, is_scaled)

    def _after_step(self, loop: OptimizerLoop, has_synchronised: bool) -> None:
        if has_synchronised:
            self._contributors.pop(loop, None)

    def announce(self, event: Event, number: int = 0, flag: bool = False) -> None:
        """Tell the workers that have joined what this one does next.

        Args:
            number: The index of the loop, or of the other joinable.
            flag: Whether a forward pass broadcasts buffers, or whether a `GradScaler` reads exchanged gradients.
        """
        if self._wrapper is None:
            return
        if self._is_announced:  # this worker has joined, and follows an announcement
            self._is_announced = False
        else:
            self._agree([event, number, flag])

    def _agree(self, own: list[int]) -> list[int]:
        """Return the announcement of the workers that still train, and prepare all workers for it."""
        if self._has_joined:
            own = [Event.JOINED, 0, 0]
        gathered = self._model.everyone.gather_numbers(own)
        active = [rank for rank, (event, _, _) in enumerate(gathered) if event != Event.JOINED]
        if not active:
            return own
        self._active = active
        if any(gathered[rank] != gathered[active[0]] for rank in active):
            found = ", ".join(f"rank {rank}: {Event(gathered[rank][0]).name.lower()}" for rank in active)
            raise QuorateError(
                f"within `join()`, the workers that have inputs make different calls ({found})",
                "make the same forward passes and steps on all of them",
            )
        event, number, flag = gathered[active[0]]
        if len(active) < self._size:
            self._require_possible(event)
        self._buffers.source = active[-1] if self._traits.equal_replicas else active[0]  # DDP takes the last one here
        if event == Event.FORWARD and flag:
            self._buffers.synchronize()
        if event == Event.EXCHANGE:
            self._set_weights(self._loops[number])
        return [event, number, flag]

    def _require_possible(self, event: int) -> None:
        """Raise on all workers unless the others can go on after one has joined."""
        if throws_on_early_termination(self._wrapper):  # scripts catch these errors of PyTorch
            if self._has_joined:
                raise RuntimeError(f"Rank {self._model.everyone.node.rank} exhausted all inputs.")
            raise RuntimeError("Detected at least one rank that exhausted inputs. Throwing across all ranks.")
        if event == Event.AVERAGE:
            raise QuorateError(
                "`loop.averaged()`, `loop.checkpoint()` and the like need all workers, but one has run out of inputs",
                "call them after the end of `join()`",
            )
        if event == Event.EXCHANGE and not (self._traits.equal_replicas or self._traits.steps_locally):
            raise QuorateError(
                f"a worker has run out of inputs within `join()`, but `{self._loops[0].name or 'this program'}` needs"
                " the same number of steps from all",
                'use "synchronous_sgd", "local_sgd", "streaming_sgd" or "diloco", or give all equally many batches',
            )

    def _set_weights(self, loop: OptimizerLoop) -> None:
        """Leave the workers without steps out of the next average, if the script has asked for that."""
        loop.training.is_uneven = len(self._active) < self._size
        ranks = self._contributors.setdefault(loop, self._active)
        if len(ranks) < self._size and not divides_by_all_ranks(self._wrapper):
            loop.training.weights = tuple((rank in ranks) / len(ranks) for rank in range(self._size))

    def finish(self) -> None:
        """Follow the other workers until all have run out of inputs, and then give all the same model."""
        if self._wrapper is None:
            return
        with self._changes:
            for loop in self._loops:
                loop.finish_step()
            self._has_joined = True
            while self._follow():
                pass
            self._share_model()
            for each in self._writes:
                each.forget()
            for _, hook in self._others:
                hook.post_hook(self._model.everyone.node.rank in self._active)

    def _follow(self) -> bool:
        """Take part in what the others announce next; return False if all have joined."""
        event, number, flag = self._agree([])
        self._is_announced = event in (Event.EXCHANGE, Event.STEP)
        if event == Event.EXCHANGE:
            self._loops[number].exchange_nothing(bool(flag))
        elif event == Event.STEP:
            self._loops[number].finish_step()
        elif event == Event.OTHER_JOINABLE:
            self._others[number][1].main_hook()
        return event != Event.JOINED

    def _share_model(self) -> None:
        """Broadcast the model of a worker that has trained to the end; after local steps, average the parameters."""
        everyone = self._model.everyone
        if self._traits.equal_replicas:
            trained = [get_local(each) for loop in self._loops for each in loop.trained.values()]
            everyone.broadcast(trained, self._active[-1])
            self._model.outside.unify(source=self._active[-1])
            for loop in self._loops if len(self._active) < self._size else ():
                loop.equal.due = UNLIMITED  # as with DDP, the optimizers of those that have joined lack steps
        elif len(self._active) < self._size:
            weights = self._loops[0].training.weights
            self._model.average(None if weights is None else weights[everyone.node.rank])
            self._model.outside.unify(source=self._active[0])
        for loop in self._loops:
            loop.copy_from_model(statistics=True)
