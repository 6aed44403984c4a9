"""A user's own training loop as one rank of a distributed program."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from quorate.core.errors import QuorateError
from quorate.core.log import print_event
from quorate.core.program_traits import get_traits
from quorate.core.warning_kinds import Expense
from quorate.engines.processes.node import ProcessNode
from quorate.exchange.exchange import Exchange
from quorate.loops.bits_setting import read_bits
from quorate.loops.findings import Finding
from quorate.loops.group.loads import find_share, has_memory
from quorate.loops.group.loop_state import warn
from quorate.loops.group.meetings import Meetings
from quorate.loops.group.optimizer_loop import Program
from quorate.loops.group.transport import GroupTransport
from quorate.loops.loop import Loop
from quorate.loops.parties.party import read_own_data
from quorate.loops.script.distributed_checkpoints import CLOCK_KEY
from quorate.loops.script_warnings import warn_in_script
from quorate.loops.step.step import Step
from quorate.loops.step.watched import WatchedScript

_ABSENCE = "since not all processes call it: some have left the loop, or skip that line"


def _as_module(copy: Any) -> nn.Module:
    """Return the argument of `average_copy` as a module that shares its memory."""
    if isinstance(copy, nn.Module):
        return copy
    tensors = getattr(copy, "shadow_params", copy)
    if not isinstance(tensors, Sequence) or not all(isinstance(each, Tensor) for each in tensors):
        raise QuorateError(
            f"`loop.average_copy` can't find the tensors of a `{type(copy).__name__}`",
            "pass the module that it holds, or a list of its tensors",
        )
    return nn.ParameterList(nn.Parameter(each.detach(), requires_grad=False) for each in tensors)


class DistributedLoop(Loop):
    """Trains a model by a distributed program in the user's own loop; a context manager.

    The loop may clip gradients, accumulate them over several `backward()`, use a `GradScaler`, call
    `optimizer.step(closure)`, freeze or unfreeze layers, and add parameter groups: the same on all workers. A worker
    that makes fewer steps passes the others' remaining ones without gradients, as within DDP's `join()`. Running
    statistics, such as BatchNorm's, are averaged wherever gradients or parameters are; other buffers get the values of
    rank 0 there. At the end of the context, all workers get the average of their trained parameters, and the remaining
    state of rank 0.

    `optimizer.state_dict()` includes the state of the program, and loading it resumes the program.

    Args:
        model: The model. All workers start from rank 0's. A `DistributedDataParallel` around it does not communicate
            within the context. FSDP2 may shard it over the processes of each node.
        optimizer: The optimizer, or a list of optimizers with different parameters.
        program: A function (node, training, exchange, *, optimizer, steps) -> coroutine with its other settings bound,
            such as `functools.partial(local_sgd, period=functools.partial(every, tau=8))`.
        node: This process's node.
        exchange: The codec and the aggregator.
        weights: The weights of the workers in averages, the same on all; they sum to 1. None: equal weights.
        seed: The seed of stochastic codecs.
        steps: The step of the first optimizer after which the workers average, as at the end of the context.
        max_gain: See `quorate.distributed`, as for `samples`, `weighting`, `bits` and `accept`.

    Raises:
        QuorateError: If optimizers share a parameter, or one calls its closure at other weights. At the end of the
            context, if workers with a sharded model have made different numbers of steps. From `optimizer.step()`, a
            RunError that names the ranks that have failed or are late.

    Example:
        >>> # in a script that `torchrun --nproc-per-node 2` starts
        >>> from quorate.programs.synchronous_sgd import synchronous_sgd
        >>> model = nn.Linear(1, 1)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> with quorate.group() as node, quorate.DistributedLoop(model, optimizer, synchronous_sgd, node):
        ...     for step in range(24):
        ...         optimizer.zero_grad()
        ...         (model(torch.ones(1)) - 3).square().backward()
        ...         optimizer.step()
        >>> round(model(torch.ones(1)).item(), 2)
        3.0
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
        program: Program,
        node: ProcessNode,
        *,
        exchange: Exchange | None = None,
        weights: Sequence[float] | None = None,
        seed: int = 0,
        steps: int | None = None,
        max_gain: float | None = None,
        samples: int | None = None,
        weighting: str = "samples",
        bits: int | None = None,
        accept: Collection[Finding] = (),
    ) -> None:
        """Unwrap the model and optimizers, and attach the distributed program to each optimizer."""
        script = WatchedScript(model, optimizer, length=steps, accept=accept)
        own = read_own_data(samples, weighting)
        settings = (weights, seed, steps, max_gain, own, read_bits(bits, get_traits(program).equal_replicas))
        self._group = GroupTransport(script, program, node, exchange or Exchange(), *settings)
        self._node = node
        self._model = self._group.model
        self._loops = self._group.loops
        self._meetings = Meetings(node, str(self._group.number))
        self._open(Step(script, self._group))
        for number, loop in enumerate(self._loops):
            loop.events.after_skipped_update = partial(self._skip_update, number)

    def _find_chosen_plan(self) -> Mapping[str, Any]:
        """Return the last choice of "auto" for the optimizer with the most weights; {} for another program."""
        return max(self._loops, key=lambda each: each.layout.numel).training.data.plan

    def _skip_update(self, number: int) -> None:
        self._step.skip_update(number, self._loops[number].record.gain)

    @property
    def steps(self) -> int:
        """The number of gradients that have been exchanged, by the busiest optimizer; with `split_work`, the clock."""
        return self._read_clock(max(loop.steps for loop in self._loops))

    @property
    def is_over(self) -> bool:
        """Whether the context has ended."""
        return self._has_ended

    @property
    def is_sharded(self) -> bool:
        """Whether FSDP2 shards the model over the processes of each node."""
        return self._model.is_sharded

    @property
    def shares(self) -> Sequence[int]:
        """How much of a batch each process should get, relative to the others; see `quorate.split_batches`."""
        return (None if self.is_sharded else self._loops[0].training.shares) or [1] * self._node.size

    def set_batch_sizes(self, sizes: Sequence[int]) -> None:
        """Weight each worker by its number of samples in the current batch.

        Args:
            sizes: The numbers of samples, by rank.
        """
        self._script.may_repeat_data = False
        if self.is_sharded:  # FSDP2 takes the plain mean within a site
            return
        for loop in self._loops:
            loop.training.weights, loop.training.smallest_batch = tuple(size / sum(sizes) for size in sizes), 1

    def _watch_slice(self, rows: int) -> None:
        """Weight this process's slice of a batch by its loss's denominator; FSDP2 takes the plain mean."""
        if not self.is_sharded:
            self._step.gradients.watch_slice(rows, self._cleanup)

    def exchange(self, is_scaled: bool = False) -> None:
        """Exchange the gradients now, instead of when they are first read.

        Args:
            is_scaled: Whether a `GradScaler` reads them, which skips the step if they are infinite.
        """
        for loop in self._loops:
            loop.exchange(is_scaled)

    def synchronize(self) -> None:
        """Give all workers the same model now, as the end of the context does. All processes must call this.

        Only `streaming_sgd`, and `diloco` with `finish_rounds`, compress this average. The program's own
        synchronisations stay at their steps.
        """
        if not self._has_ended and not self._group.passes.synchronize():
            print_event(f"`loop.synchronize()` has no effect, {_ABSENCE}; the workers average at the loop's end")

    def average_copy(self, model: Any) -> None:
        """Average a copy of the model over the workers, in place. All processes must call this.

        Args:
            model: A module that follows this worker's model and is not trained, such as a moving average of it;
                or a list of its tensors, or an object that has them as `shadow_params`, like diffusers' `EMAModel`.
        """
        if self._has_ended:
            raise QuorateError("the loop has ended", "call `loop.average_copy` within the `with`")
        copy = _as_module(model)
        with self._script.between_passes.suspend():
            all_call = self._group.passes.meet("`loop.average_copy()`")
        if all_call:
            self._model.outside.unify_copy(copy, find_share(self._loops[0], self._model.replicas))
        else:
            warn_in_script(
                Expense(f"`loop.average_copy()` has no effect, {_ABSENCE}. The copy lacks the others' last steps")
            )

    @contextmanager
    def common(self) -> Iterator[None]:
        """Load the last model that all workers have in common within this context; see `Loop.common`.

        Raises:
            QuorateError: At the next step, if the program keeps no such model, and the workers' models differ.
        """
        if not self._has_ended and not self._script.shown.is_active:
            self._group.common.expect_common_model()
        with self._show_common():
            yield

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Load the average of all workers into the model within this context, for validation or export.

        All processes must enter it. Afterwards, each has its own parameters again, so later steps do not change. If
        none follows, the loop ends with this average, and not with a compressed one.
        """
        with self._show_on_all("`loop.averaged()`", is_exact=True):
            yield

    @contextmanager
    def checkpoint(self) -> Iterator[None]:
        """Give all processes one model within this context, and an optimizer's `state_dict()` from which all resume.

        All processes must enter it, and any one of them may write the file. If the program compresses its exchanges,
        the model is the last one that all have in common, so nothing of its size is sent. Otherwise, it is the average.
        After a resume, all workers have the optimizer state of the process that saved.
        """
        with self._show_on_all("`loop.checkpoint()`", saves=True):
            yield

    def _evaluate_on_all(self, is_last: bool = False) -> AbstractContextManager[None]:
        return self._show_on_all("an evaluation or a checkpoint", is_last=is_last)

    @contextmanager
    def _show_on_all(
        self, what: str, *, is_exact: bool = False, is_last: bool = False, saves: bool = False
    ) -> Iterator[None]:
        """Show the average, or the last common model if that spares the link."""
        if self._has_ended:
            yield
            return
        group = self._group
        with ExitStack() as stack:
            stack.enter_context(self._script.between_passes.suspend())
            with group.passes.time_communication():
                all_call = group.passes.meet(what)
                if all_call and (is_exact or not group.common.spares_link):
                    stack.enter_context(self._model.show_average(group.weight))
                    stack.enter_context(self._note_shown_mean())
                elif all_call and not self._script.shown.is_active:
                    if is_last and not all(each.is_averaged for each in self._loops):
                        group.common.give_all_one_model(is_last=True)
                    stack.enter_context(self._script.uses.show_common(self._script.is_far_ahead_of_common()))
                    stack.enter_context(group.common.show_on_all())
                if all_call and saves:
                    stack.enter_context(group.checkpoints.save_on_all())
            if not all_call:
                warn_in_script(Expense(f"{what} lacks the others' steps since the last average, {_ABSENCE}"))
                stack.enter_context(self._show_common())
            yield

    def _note_shown_mean(self) -> AbstractContextManager[None]:
        """Return the context in which the script sees the workers' mean, with which most programs would end."""
        self._group.common.has_shown_mean = True
        offers = [each.training.average for each in self._loops if each.training.average is not None]
        return self._script.uses.show_common(lacks_steps=not all(each.is_mean for each in offers))

    def _save_on_any(self, with_state: bool = True) -> AbstractContextManager[None]:
        """Return `checkpoint` or `_evaluate_on_all` if all processes call this, and otherwise `common`."""
        has_state = with_state and any(map(has_memory, self._loops))
        is_ready = self._loops[0].traits.equal_replicas and not has_state
        is_ready |= self._model.shows_average and not with_state
        if self._has_ended or (is_ready and not self.is_sharded):
            return nullcontext()
        for loop in self._loops:
            loop.finish_step()
        kind = "checkpoint" if with_state else "model"
        was_alone = self._meetings.have_met.get(kind) is False
        if self.is_sharded or self._meetings.meet(kind, self.steps, time.monotonic() - self._group.synchronised_at):
            return self.checkpoint() if with_state else self._evaluate_on_all()
        if not was_alone and (self._script.has_own_model() or self._group.buffers.are_changing):
            warn(
                self._model.everyone,
                Expense(
                    f"not all processes save after step {self._group.processes.get_step()}, so the file lacks the"
                    " others' steps since the last average, and has this process's own buffers; save on all processes"
                ),
            )
        return self._show_common()

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of this process's state: its own parameters, and the states of optimizer, program and codec.

        It has the clock of `split_work`, too, and needs no communication. `torch.load` reads it with
        `weights_only=True`.

        Raises:
            QuorateError: If the program can't be resumed in a loop.
        """
        state = self._group.checkpoints.state_dict()
        self._script.clock.save(state, self._script.optimizers[0])
        return state

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Continue from the result of `state_dict`. All processes must call this, after they have loaded the model.

        Raises:
            QuorateError: If the state is that of another program, codec or model.
        """
        if self._has_ended:
            raise QuorateError("the loop has ended", "call `loop.load_state_dict` within the `with`")
        with self._script.between_passes.suspend():
            if not self._group.passes.meet("`loop.load_state_dict()`"):
                raise QuorateError(
                    "all processes must call `loop.load_state_dict()`", "call it outside `if rank == 0:`"
                )
            states = dict(state_dict) if isinstance(state_dict, Mapping) else {}
            clock = {CLOCK_KEY: states.pop(CLOCK_KEY, {})}
            self._group.checkpoints.load_state_dict(states)
            self._script.clock.restore(clock, self._script.optimizers[0])

    def begin_batch(self) -> None:
        """Broadcast changed buffers as a call of the model does, in a loop that calls only parts of the model."""
        self._group.buffers.catch_up()


Driven = DistributedLoop
"""Another name of `DistributedLoop`, which the manual lists."""
