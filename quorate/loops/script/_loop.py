"""What `quorate.distributed` yields, in a process group and in a federation."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from types import TracebackType
from typing import Any, Self

import torch

from quorate.core._shared_models import mark_shared
from quorate.core._torch_internals import get_backward_pass_id
from quorate.core.errors import QuorateError
from quorate.loops.script._boost import Boost
from quorate.loops.script._closures import EarlyClosures
from quorate.loops.script._step_ends import StepEnds
from quorate.loops.script._step_hooks import Closure, Step, StepHooks
from quorate.loops.script._transport import Transport
from quorate.loops.script._watched import WatchedScript
from quorate.loops.script.sharding import reshard
from quorate.training._optimizer_trial import Behaviour

_NOTICEABLE_LAG = 0.1  # of the steps; a model that lacks more counts as worse than one machine's


class Loop(ABC):
    """A training loop that runs together with those of other workers.

    In a process group, it is a `DistributedLoop`, which describes each member in detail. The workers of a federation
    don't wait for each other, so there `synchronize`, `average_copy`, `state_dict` and `load_state_dict` raise a
    `QuorateError`.

    Example:
        >>> # in a script that `torchrun --nproc-per-node 2` starts
        >>> model = nn.Linear(1, 1)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> with quorate.distributed(model, optimizer, "local_sgd", period=2) as loop:
        ...     while loop.steps < 4 and not loop.is_over:
        ...         optimizer.zero_grad()
        ...         model(torch.ones(1)).sum().backward()
        ...         optimizer.step()
        >>> isinstance(loop, quorate.Loop)
        True
    """

    _has_server = False  # which shows logged values, keeps the run's state, and decides when it ends

    def _open(self, script: WatchedScript, transport: Transport, scalers: Sequence[Any] = ()) -> None:
        """Start a transport, and register all hooks.

        Args:
            scalers: The gradient scalers whose skipped steps the transport can't see.
        """
        self._script = script
        self._transport = transport
        self._has_ended = False
        optimizers = script.optimizers
        behaviours = script.behaviours if transport.steps_locally else [Behaviour()] * len(optimizers)
        self._boosts = list(map(Boost, optimizers, behaviours))
        self._closures = list(map(EarlyClosures, optimizers))
        self._backward_passes = [-1] * len(optimizers)  # those of their last steps, if these were within one
        self._has_partial_steps = False
        self._step_ends = StepEnds(len(optimizers))
        self._hooks: list[StepHooks] = []
        self._on_finish: Callable[[float, int], None] | None = None
        with ExitStack() as stack:
            stack.enter_context(mark_shared(script.model))
            script.watch(transport, stack)
            script.uses.before_use = self._show_for_condition
            for number, optimizer in enumerate(optimizers):
                self._hooks.append(StepHooks(optimizer, partial(self._run_step, number), stack))
                for scaler in scalers:
                    self._hooks[-1].count_skipped_steps(scaler, stack)
            self._cleanup = stack.pop_all()

    def _run_step(self, number: int, closure: Closure | None) -> Step:
        """Run one `optimizer.step()` of the script, given the optimizer's number."""
        script = self._script
        transport = self._transport
        boost = self._boosts[number]

        self._check_partial_step(number)
        script.require_possible_step()
        meets_condition = script.meets_condition
        script.meets_condition = False  # the step's own hooks get no common model
        if number == 0 and self._step_ends.close():
            self._end_step(is_late=True)
        if closure is not None and transport.reads_gradients:
            closure = self._closures[number].evaluate(closure)
        elif closure is not None:
            closure = partial(boost.call_with_own_settings, closure)

        factors = transport.before_update(number)
        self._check_writes()
        script.clock.set_gain(number, factors.gain)
        with boost.apply(factors.follow_clock(script.clock), self._hooks[number].has_later_hooks):
            yield closure  # the optimizer updates the parameters
        yield None  # the script's own hooks run

        script.note_update()
        script.writes[number].note_update(factors.stretch)
        transport.after_update(number)
        if self._step_ends.add(number):
            script.clock.count_step()
            transport.end_step(is_late=False)
        self._remember_weights()
        script.note_condition(meets_condition)

    def _check_partial_step(self, number: int) -> None:
        """Refuse an optimizer's second step within one backward pass, unless the workers only merge weights."""
        before = self._backward_passes[number]
        self._backward_passes[number] = get_backward_pass_id()
        if before == -1 or before != self._backward_passes[number]:
            return
        problem = "the optimizer steps for each parameter during `backward()`"
        remedy = "turn off its gradient release, and call `optimizer.step()` after `backward()`"
        if self._transport.exchanges_gradients or self._script.clock.is_used:
            raise QuorateError(f"{problem}, so the workers can't tell its steps apart", remedy)
        if not self._has_partial_steps:
            self._has_partial_steps = True
            self._transport.warn(
                f"{problem}. Each of these calls counts as a step, also for `period` and `steps`; to count batches,"
                f" {remedy}"
            )

    def _skip_update(self, number: int) -> None:
        """Count an update for which the transport has taken gradients, but that the script has left out."""
        self._script.writes[number].forget()
        if self._step_ends.add(number):
            self._end_step(is_late=False)

    def _end_step(self, is_late: bool) -> None:
        """End a step outside an update; a merge is no write of the script."""
        self._check_writes()
        self._script.clock.count_step()
        self._transport.end_step(is_late)

    def _check_writes(self) -> None:
        for number in range(len(self._boosts)):
            self._script.check_writes(number)

    def _remember_weights(self) -> None:
        if self._transport.steps_locally and not self.is_over:
            for each in self._script.writes:
                each.remember()

    @contextmanager
    def common(self) -> Iterator[None]:
        """Load the last model that all workers have in common within this context, without any communication.

        Any processes may enter it, and training does not change. The model lacks the steps that have not been averaged
        yet. In a process group, all processes can resume from a checkpoint that one writes here, with that process's
        optimizer.
        """
        script = self._script
        if self._has_ended or self.is_over or script.shown.is_active:
            yield
            return
        with script.uses.show_common(lacks_steps=script.has_own_model()), self._transport.show_common():
            yield

    def train(self) -> Iterator[Any]:
        """Make the steps of the argument `audited` until the run ends, and yield what its function returns."""
        raise QuorateError(
            "`loop.train()` has no steps to make", "give `audits`, `auditor` and `audited`, with `federation=`"
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        """Unless an error occurred, give this worker the final model; then always remove the hooks."""
        with self._cleanup:
            try:
                if kind is None:
                    self._finish()
                elif kind is KeyboardInterrupt:
                    self._script.between_passes.close()
                    self._script.uses.report_interruption()
            finally:
                self._has_ended = True
        return None

    def _finish(self) -> None:
        script = self._script
        if not self._has_server and any(map(script.loads.has_any, range(len(script.optimizers)))):
            script.shown.keep_all()  # the best model, which the script has loaded, may be the one that it was shown
        script.between_passes.close()
        if self._step_ends.close():
            self._end_step(is_late=True)
        own_seconds = 0.0 if self._on_finish is None else self._transport.read_own_seconds()
        self._transport.finish()
        if self._on_finish is not None:
            self._on_finish(own_seconds, self._transport.workers)

    def _begin_pass(self) -> None:
        """Give the worker its own model and random numbers for a pass of `split_work`."""
        self._script.between_passes.close()
        reshard(self._script.model)  # after a validation, the model shows whole copies of its parameters
        self._transport.begin_pass()

    def _end_pass(self, is_regular: bool, seed: int | None) -> None:
        """Show the common model after a whole pass, and seed the generators if a seed is given."""
        if self._step_ends.close():
            self._end_step(is_late=True)
        self._transport.end_pass(is_regular)
        self._pause(seed, is_together=True)

    def _leave_pass(self, seed: int | None) -> None:
        """Do the same without communication, after a pass that the script has left."""
        self._transport.leave_pass()
        self._pause(seed, is_together=False)

    def _pause(self, seed: int | None, is_together: bool) -> None:
        script = self._script
        if self._transport.steps_locally and not script.shown.is_active:
            script.between_passes.show_model(partial(self._show_between_passes, is_together))
        if seed is not None:
            script.between_passes.seed_generators(seed)

    def _show_for_condition(self) -> None:
        """Show the common model to a validation or a save under a condition such as `step % 100 == 0`."""
        script = self._script
        if not script.meets_condition or script.shown.is_active:
            return
        script.meets_condition = False
        if all(each.are_unchanged() for each in script.writes):
            with torch.inference_mode(False):
                self._pause(None, is_together=self.is_sharded)  # which no process can use alone

    @contextmanager
    def _show_between_passes(self, is_together: bool) -> Iterator[None]:
        script = self._script
        lacks_much = self._transport.count_lag() > _NOTICEABLE_LAG * script.clock.made
        with (
            script.uses.show_common(lacks_steps=lacks_much and script.has_own_model()),
            self._transport.show_between_passes(is_together),
            script.shown.keep_writes(),
        ):
            yield

    def _read_clock(self, steps: int) -> int:
        """Return the clock for the script if it has `split_work`, and otherwise the transport's steps."""
        clock = self._script.clock
        clock.was_read = True
        return clock.time if clock.is_used or clock.time > clock.made else steps

    @property
    def gain(self) -> float:
        """The steps of one machine that the last step was worth; 1 without `quorate.split_work`.

        `quorate.iteration_weight` has the whole number of iterations that the present one stands for.
        """
        self._script.clock.was_gain_read = True
        return self._script.clock.gain

    def _adapt_to_framework(self) -> bool:
        """Leave it to a framework to end its loop when `is_over`; return whether the samplers have got new seeds."""
        return False

    @property
    @abstractmethod
    def steps(self) -> int:
        """The number of steps that the run has done, with those that `split_work` or a federation has skipped."""

    @property
    @abstractmethod
    def is_over(self) -> bool:
        """Whether the run has ended; a federation's may end before this worker's loop does."""

    @property
    @abstractmethod
    def is_sharded(self) -> bool:
        """Whether FSDP2 shards the model."""

    @property
    @abstractmethod
    def shares(self) -> Sequence[int]:
        """How much of a batch each process of the process group should get, relative to the others."""

    @abstractmethod
    def set_batch_sizes(self, sizes: Sequence[int]) -> None:
        """Weight each process by its number of samples in the current batch, and a federation's worker by their sum."""

    @abstractmethod
    def exchange(self, is_scaled: bool = False) -> None:
        """Exchange the gradients within the process group now, instead of when they are first read."""

    @abstractmethod
    def begin_batch(self) -> None:
        """Broadcast changed buffers as a call of the model does, in a loop that calls only parts of the model."""

    @abstractmethod
    def averaged(self) -> AbstractContextManager[None]:
        """Return a context in which the model is the workers' average; in a federation, that of the last round."""

    @abstractmethod
    def checkpoint(self) -> AbstractContextManager[None]:
        """Return a context like `averaged`, in which to save all that is needed to resume the run."""

    @abstractmethod
    def _save_on_any(self, with_state: bool = True) -> AbstractContextManager[None]:
        """Return the best context in which to save, for a framework's method that rank 0 may also call alone."""

    @abstractmethod
    def synchronize(self) -> None:
        """Give all workers the same model now."""

    @abstractmethod
    def average_copy(self, model: Any) -> None:
        """Average a copy of the model over the workers, in place."""

    @abstractmethod
    def state_dict(self) -> dict[str, Any]:
        """Return a copy of this process's state."""

    @abstractmethod
    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Continue from the result of `state_dict`."""
