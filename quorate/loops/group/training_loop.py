"""A user's own training loop as one rank of a distributed program."""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from types import TracebackType
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel

from quorate.core.errors import QuorateError
from quorate.engines.processes.node import ProcessNode
from quorate.exchange.exchange import Exchange
from quorate.loops.group._loads import Loads
from quorate.loops.group._meetings import Meetings
from quorate.loops.group._outside_state import OPEN_LOOPS, BufferSync
from quorate.loops.group._uneven_inputs import Event, UnevenInputs
from quorate.loops.group.loop_checkpoints import LoopCheckpoints
from quorate.loops.group.loop_state import warn
from quorate.loops.group.optimizer_loop import OptimizerLoop, Program
from quorate.loops.group.program_adapter import ProgramState
from quorate.loops.group.replicas import Replicas
from quorate.loops.group.replicated_model import ReplicatedModel, assign_statistics, require_disjoint
from quorate.loops.script._hooks import hide_from_copies
from quorate.loops.script._loop import Loop
from quorate.loops.script._own_model_uses import OwnModelUses
from quorate.loops.script._step_ends import StepEnds
from quorate.loops.script.same_batches import FirstBatch
from quorate.loops.script.sharding import get_local, reshard
from quorate.loops.script.wrappers import find_ddp_wrappers, silence_ddp, unwrap_model, unwrap_optimizers

_COMPARISONS: WeakKeyDictionary[ProcessNode, Iterator[int]] = WeakKeyDictionary()
"""A counter of step-count comparisons for each node; per node, because an error may leave the processes' counters
unequal.
"""


def _remembers_parameters(loop: OptimizerLoop) -> bool:
    """Return whether a program may compare the parameters with earlier ones, and so take a load for progress."""
    if loop.traits.equal_replicas:
        return False
    overlaps = bool(getattr(loop.program, "keywords", {}).get("overlap")) or loop.traits.saves_messages
    return overlaps or LoopCheckpoints.has_memory(loop) or not loop.traits.steps_locally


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
    `optimizer.step(closure)`, freeze or unfreeze layers, and add parameter groups: the same on all workers. All workers
    must make the same number of steps, except within DDP's `join()`. Running statistics, such as BatchNorm's, are
    averaged wherever gradients or parameters are; other buffers get the values of rank 0 there. At the end of the
    context, all workers get the average of their trained parameters, and the remaining state of rank 0.

    `optimizer.state_dict()` includes the state of the program, and loading it resumes the program.

    Args:
        model: The model. All workers start from rank 0's. A `DistributedDataParallel` around it does not communicate
            within the context. FSDP2 may shard it over the processes of each site.
        optimizer: The optimizer, or a list of optimizers with different parameters.
        program: A function (node, training, exchange, *, optimizer, steps) -> coroutine with its other settings bound,
            such as `functools.partial(local_sgd, period=functools.partial(every, tau=8))`.
        node: This process's node.
        exchange: The codec and the aggregator.
        weights: The weights of the workers in averages, the same on all; they sum to 1. None: equal weights.
        seed: The seed of stochastic codecs.
        steps: The step of the first optimizer after which the workers average, as at the end of the context.

    Raises:
        QuorateError: If optimizers share a parameter, or one calls its closure several times. At
            the end of the context, if the workers have made different numbers of steps. From `optimizer.step()`, a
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
    ) -> None:
        """Unwrap the model and optimizers, and attach the distributed program to each optimizer."""
        model = unwrap_model(model)
        optimizers = unwrap_optimizers(optimizer)
        require_disjoint(model, optimizers)
        self._node = node
        self._model = ReplicatedModel(model, optimizers, node)
        self._loops = [
            OptimizerLoop(
                *(model, each, statistics, program, exchange or Exchange(), node, self._model.replicas.node),
                *(weights, seed + number, self._prepare_exchange),
            )
            for number, (each, statistics) in enumerate(
                zip(optimizers, assign_statistics(model, optimizers), strict=True)
            )
        ]
        for loop in self._loops:
            loop.training.all_of_loop = [each.training for each in self._loops]
        if self._model.is_sharded and not self._loops[0].traits.accepts_sharded_model:
            raise QuorateError(
                f"`{self._loops[0].name or 'this program'}` can't train a sharded model",
                'use "diloco", "local_sgd", "streaming_sgd" or "synchronous_sgd"',
            )
        self._last_step = steps
        self._has_shown_mean = False  # since the last step
        self._step_ends = StepEnds(len(self._loops))
        self._synchronised = time.monotonic()
        self._number = next(_COMPARISONS.setdefault(node, itertools.count()))
        self._meetings = Meetings(node, str(self._number))
        with ExitStack() as stack:
            self._cleanup = stack
            self._attach(stack)
            self._cleanup = stack.pop_all()
        self._has_ended = False

    def _attach(self, stack: ExitStack) -> None:
        """Start the programs and register all hooks; closing `stack` removes them."""
        model = self._model.module
        self._buffers = BufferSync(self._model.outside, follows_ddp=self._loops[0].traits.equal_replicas)
        stack.callback(self._buffers.close)
        for loop in self._loops:
            stack.callback(loop.close)
            OPEN_LOOPS.append(loop)
            stack.callback(OPEN_LOOPS.remove, loop)
            if loop.traits.resumable_in_loop:  # in other programs, some workers may synchronise without the rest
                loop.after_step.append(partial(self._buffers.after_step, loop))
        self._uneven = UnevenInputs(self._model, self._loops, self._buffers)
        stack.callback(self._uneven.close)
        for wrapper in find_ddp_wrappers(model):
            self._disable_ddp_sync(wrapper)
        stack.enter_context(register_module_module_registration_hook(self._notice_new_wrapper))
        self._loads = Loads(self._model, self._loops, self._buffers)
        stack.callback(self._loads.close)
        self._checkpoints = LoopCheckpoints(self._loops, self._model, self._loads)
        stack.callback(self._checkpoints.close)
        self._checkpoints.start()
        for loop in self._loops:
            if not loop.steps and loop.traits.resumable_in_loop and _remembers_parameters(loop):
                self._loads.watch_all(loop)
            self._protect_writes(loop)
        self._first_batch: FirstBatch | None = FirstBatch(model, self._disable_ddp_sync)
        stack.callback(self._first_batch.close)
        self._loops[0].after_step.append(self._note_synchronisation)
        self._uses = OwnModelUses(self._has_own_model, partial(warn, self._model.everyone))
        stack.enter_context(hide_from_copies(model.modules(), self._uses.note_copy))
        if not self._loops[0].traits.equal_replicas:
            self._uses.watch(model, [each.optimizer for each in self._loops], stack)
            for number, loop in enumerate(self._loops):
                loop.on_step_end = partial(self._end_step, number)

    def _has_own_model(self) -> bool:
        return not self._model.shows_average and any(each.has_own_model() for each in self._loops)

    def _note_synchronisation(self, has_synchronised: bool) -> None:
        if has_synchronised:
            self._synchronised = time.monotonic()

    def _end_step(self, number: int) -> None:
        """Average after the last step, so that the script's last validation and save see the final model."""
        first = self._loops[0]
        if self._step_ends.add(number) and first.steps == self._last_step and not first.training.is_uneven:
            self.synchronize()

    @property
    def steps(self) -> int:
        """The number of gradients that have been exchanged; the maximum over all optimizers."""
        return max(loop.steps for loop in self._loops)

    @property
    def is_over(self) -> bool:
        """Whether the context has ended."""
        return self._has_ended

    @property
    def is_sharded(self) -> bool:
        """Whether FSDP2 shards the model over the processes of each site."""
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
        if self.is_sharded:  # FSDP2 takes the plain mean within a site
            return
        for loop in self._loops:
            loop.training.weights, loop.training.smallest_batch = tuple(size / sum(sizes) for size in sizes), 1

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
        if not self._has_ended:
            self._synchronize(is_last=False)
            self._uses.report(may_resume=self._loops[0].traits.resumable_in_loop)

    def _synchronize(self, is_last: bool) -> None:
        """Give all workers the same model; `is_last`: no step follows, so it is the one that the context ends with."""
        with self._time_communication():
            self._require_equal_steps("`loop.synchronize()`")
            self._average(is_last)
        for loop in self._loops:
            loop.copy_from_model(statistics=True)
            self._protect_writes(loop)

    def _protect_writes(self, loop: OptimizerLoop) -> None:
        """Count writes before the next step as loads if the program would shorten them; all processes call this."""
        shortens = loop.training.stretch != 1 or loop.training.adapts_rate  # which is equal on all processes
        if shortens and self._loads.find_changed(loop) is None:
            self._loads.watch_all(loop)

    def average_copy(self, model: Any) -> None:
        """Average a copy of the model over the workers, in place. All processes must call this.

        Args:
            model: A module that follows this worker's model and is not trained, such as a moving average of it;
                or a list of its tensors, or an object that has them as `shadow_params`, like diffusers' `EMAModel`.
        """
        if self._has_ended:
            raise QuorateError("the loop has ended", "call `loop.average_copy` within the `with`")
        copy = _as_module(model)
        self._require_equal_steps("`loop.average_copy()`")
        self._model.outside.unify_copy(copy, self._share)

    @contextmanager
    def common(self) -> Iterator[None]:
        """Load the last model that all workers have in common within this context, without any communication.

        Any processes may enter it, and training does not change. The model lacks the steps that have not been averaged
        yet. All processes can resume from a checkpoint that one writes here, with that process's optimizer.
        """
        if self._has_ended or self._model.shows_average:
            yield
            return
        reshard(self._model.module)
        values = []
        for loop in self._loops:
            values += loop.find_common_values(self._loads.find_changed(loop) or ())
        with (
            self._uses.show_common(lacks_steps=self._has_own_model()),
            self._model.show_values(values),
            self._checkpoints.save_common(),
        ):
            yield

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Load the average of all workers into the model within this context, for validation or export.

        All processes must enter it. Afterwards, each has its own parameters again, so later steps do not change. If
        none follows, the loop ends with this average, and not with a compressed one.
        """
        if self._has_ended:
            yield
            return
        with ExitStack() as stack:
            with self._time_communication():
                self._require_equal_steps("`loop.averaged()`")
                stack.enter_context(self._model.show_average(self._weight))
            stack.enter_context(self._note_shown_mean())
            yield

    @contextmanager
    def checkpoint(self) -> Iterator[None]:
        """Like `averaged`, and the optimizer's and the loop's `state_dict()` also include the state of all processes.

        So a checkpoint that one process writes within this context resumes training exactly. With a sharded model, each
        process's state stays local.
        """
        if self._has_ended:
            yield
            return
        with ExitStack() as stack:
            with self._time_communication():
                self._require_equal_steps("`loop.checkpoint()`")
                stack.enter_context(self._model.show_average(self._weight))
                stack.enter_context(self._checkpoints.gather())
            stack.enter_context(self._note_shown_mean())
            yield

    def _note_shown_mean(self) -> AbstractContextManager[None]:
        """Return the context in which the script sees the workers' mean, with which most programs would end."""
        self._has_shown_mean = True
        offers = [each.training for each in self._loops if each.training.average is not None]
        return self._uses.show_common(lacks_steps=not all(each.average_is_mean for each in offers))

    def _save_on_any(self, with_state: bool = True) -> AbstractContextManager[None]:
        """Return `checkpoint` or `averaged` if all processes call this, and otherwise `common`."""
        has_state = with_state and any(LoopCheckpoints.has_memory(each) for each in self._loops)
        is_ready = self._loops[0].traits.equal_replicas and not has_state
        is_ready |= self._model.shows_average and not with_state
        if self._has_ended or (is_ready and not self.is_sharded):
            return nullcontext()
        for loop in self._loops:
            loop.finish_step()
        kind = "checkpoint" if with_state else "model"
        was_alone = self._meetings.have_met.get(kind) is False
        if self.is_sharded or self._meetings.meet(kind, self.steps, time.monotonic() - self._synchronised):
            return self.checkpoint() if with_state else self.averaged()
        if not was_alone:
            warn(
                self._model.everyone,
                f"not all processes save after step {self.steps}, so the file has their last common model, and does"
                " not resume exactly; for the present average, save on all processes",
            )
        return self.common()

    def _time_communication(self) -> AbstractContextManager[None]:
        """Return a context whose time the first optimizer's program counts as communication."""
        return self._loops[0].training.time_program()

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of this process's state: its own parameters, and the states of optimizer, program and codec.

        It needs no communication. `torch.load` reads it with `weights_only=True`.

        Raises:
            QuorateError: If the program can't be resumed in a loop.
        """
        return self._checkpoints.state_dict()

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Continue from the result of `state_dict`. All processes must call this, after they have loaded the model.

        Raises:
            QuorateError: If the state is that of another program, codec or model.
        """
        if self._has_ended:
            raise QuorateError("the loop has ended", "call `loop.load_state_dict` within the `with`")
        self._require_equal_steps("`loop.load_state_dict()`")
        self._checkpoints.load_state_dict(state_dict)

    @property
    def _weight(self) -> float | None:
        """This worker's weight in averages; None for equal weights."""
        weights = self._loops[0].training.weights
        return None if weights is None else weights[self._model.replicas.node.rank]

    @property
    def _share(self) -> float:
        """This worker's weight in averages, also if the weights are equal."""
        if self._weight is None:
            return 1 / int(self._model.replicas.node.size)
        return self._weight

    def _disable_ddp_sync(self, wrapper: DistributedDataParallel) -> None:
        """Keep a `DistributedDataParallel` wrapper from communicating until the loop ends."""
        if wrapper not in self._uneven.wrappers:
            self._cleanup.enter_context(silence_ddp(wrapper, self._before_ddp_forward))
            self._uneven.add_wrapper(wrapper)
            self._read_ddp_options(wrapper)

    def _notice_new_wrapper(self, parent: nn.Module, _: str, child: nn.Module | None) -> None:
        """Silence a `DistributedDataParallel` that is being constructed around the model or a part of it."""
        if isinstance(parent, DistributedDataParallel) and child is not None:
            own = {id(each) for each in self._model.module.parameters()}
            if any(id(each) in own for each in child.parameters()):
                self._disable_ddp_sync(parent)

    def _read_ddp_options(self, wrapper: DistributedDataParallel) -> None:
        """Leave buffers local if the program stands for DDP, and the wrapper would not broadcast them."""
        local = self._model.outside.with_local_buffers
        broadcasts = getattr(wrapper, "forward_sync_buffers", getattr(wrapper, "broadcast_buffers", True))
        if not broadcasts and self._loops[0].traits.equal_replicas and wrapper not in local:
            local.update(wrapper.modules())

    def _before_ddp_forward(self, wrapper: DistributedDataParallel) -> None:
        self._read_ddp_options(wrapper)
        self._uneven.before_forward(wrapper)
        self._buffers.before_ddp_forward(wrapper)

    def begin_batch(self) -> None:
        """Broadcast changed buffers as a call of the model does, in a loop that calls only parts of the model."""
        self._buffers.catch_up()

    def _average(self, is_last: bool) -> None:
        """Give all workers the same model. The last one is not compressed if the script has validated or saved it."""
        for loop in self._loops:
            if not self._model.shows_average:
                self._loads.warn_of_shortened_writes(loop, is_last=True)
            self._adopt_loads(loop, warns=False)
            is_exact = is_last and self._has_shown_mean and loop.training.average_is_mean
            if not self._model.shows_average and not is_exact:
                loop.average_by_program()
        self._model.average(self._weight)
        self._model.outside.unify()
        if not self._model.shows_average:
            for loop in self._loops:
                loop.is_averaged = True

    def _prepare_exchange(self, loop: OptimizerLoop) -> None:
        """Run the checks before a gradient exchange; restart the program if new parameters became trainable."""
        if self._model.shows_average:
            raise QuorateError(
                "the loop has made a step within `loop.common()`, `loop.averaged()` or `loop.checkpoint()`, which"
                " would be undone",
                "train outside these contexts; to keep the average, call `loop.synchronize()`",
            )
        self._uses.report(may_resume=loop.traits.resumable_in_loop)
        self._has_shown_mean = False
        self._buffers.catch_up()
        self._checkpoints.drop_pending()
        if self._first_batch is not None:
            self._prepare_first_exchange(loop, self._first_batch)
        self._loads.warn_of_other_writes(loop)
        if _remembers_parameters(loop) and self._have_all_loaded(loop):
            self._adopt_loads(loop)
        self._loads.begin_step(loop)
        if loop.has_new_parameters():
            self._loads.reset(loop)
            self._warn_of_restart(loop, f"more parameters are trained from step {loop.steps + 1} on")
            self._restart(loop)

    def _prepare_first_exchange(self, loop: OptimizerLoop, first_batch: FirstBatch) -> None:
        """Warn of common mistakes, and start from the weights that any worker has loaded since the context began."""
        self._first_batch = None
        first_batch.compare(loop.trained.values(), self._model.everyone)
        names = self._model.find_unoptimized()
        if names:
            warn(
                self._model.everyone,
                f"no optimizer of the loop has the parameter `{names[0]}`, so its gradient is not exchanged; pass a"
                " list of all optimizers, or freeze it by `requires_grad_(False)`",
            )
        self._loads.begin_training()
        if loop.traits.saves_messages:
            self._buffers.count_buffers()
        for each in self._loops:
            if each.traits.equal_replicas and each.layout.buffers:  # the workers may have loaded different ones
                self._model.replicas.broadcast([each.old_statistics])
            self._adopt_loads(each)

    def _have_all_loaded(self, loop: OptimizerLoop) -> bool:
        """Return whether all workers have loaded weights since the last step; only those that have communicate."""
        changed = self._loads.find_changed(loop)
        if changed is None:
            return False
        what = f"`load_state_dict` before step {loop.steps + 1} ({self._number}, {self._loops.index(loop)})"
        missing = [rank for rank, each in self._node.compare_with_peers(what, 0).items() if each is None]
        if missing and changed:
            raise QuorateError(
                f"rank {self._node.rank} has loaded `{changed[0]}` after step {loop.steps},"
                f" but rank {missing[0]} has not",
                "load on all processes, or call `loop.synchronize()` on all after rank 0 has loaded",
            )
        return not missing

    def _adopt_loads(self, loop: OptimizerLoop, warns: bool = True) -> None:
        """Continue from the weights that were loaded since the last step, if any; all processes must call this."""
        found = self._model.everyone.gather_json(self._loads.find_changed(loop))
        self._loads.reset(loop)
        names = {name for each in found for name in each or ()}
        may_differ = not loop.traits.equal_replicas and None not in found
        if not names or (may_differ and not _remembers_parameters(loop)):
            return
        replicas = self._model.replicas
        different = replicas.find_different([get_local(each) for name, each in loop.trained.items() if name in names])
        replicas.overwrite(different)
        if different and warns:
            warn(
                self._model.everyone,
                f"the workers have loaded different weights before step {loop.steps + 1}, and computed its gradient"
                " with them; all continue from those of rank 0. Load the same weights on all, or before the `with`",
            )
        if _remembers_parameters(loop):
            if warns:
                self._warn_of_restart(loop, f"weights were loaded after step {loop.steps}")
            self._restart(loop)

    def _warn_of_restart(self, loop: OptimizerLoop, cause: str) -> None:
        loses_nothing = loop.traits.steps_locally and loop.traits.saves_messages  # its codec has no state
        if loop.steps and self._checkpoints.has_memory(loop) and not loses_nothing:
            warn(
                self._model.everyone,
                f"{cause}, so the workers have averaged their models,"
                " and outer momentum and the residuals of the codec start from zero",
            )

    def _restart(self, loop: OptimizerLoop) -> None:
        """Start the program again from the workers' average, with any parameters that have become trainable."""
        replicas: Replicas = self._model.replicas
        known: list[Tensor] = [get_local(each) for each in (loop.trained | loop.find_statistics()).values()]
        replicas.average(replicas.find_different(known), self._share)
        replicas.broadcast(
            [get_local(each) for name, each in loop.find_parameters().items() if name not in loop.trained]
        )
        step = loop.node.state.step
        if loop.traits.chooses_strategy:
            step = 0  # it measures the machines again
        loop.start(ProgramState(step), tuple(loop.trained))

    def _require_equal_steps(self, what: str) -> None:
        """Finish the current step, and raise unless all workers have made equally many; `what` names the caller."""
        for loop in self._loops:
            loop.finish_step()
        self._uneven.announce(Event.AVERAGE)
        self._buffers.catch_up()
        self._buffers.expect_forward()
        own = sum(loop.steps for loop in self._loops)
        number = next(_COMPARISONS.setdefault(self._node, itertools.count()))
        steps = self._node.compare_with_peers(f"{what or 'the end of the loop'} ({number})", own)
        if len(set(steps.values())) > 1:
            counts = ", ".join(
                f"rank {rank} made {'more' if count is None else count}" for rank, count in sorted(steps.items())
            )
            if what:
                raise QuorateError(
                    f"all processes must call {what} after the same number of steps, but {counts}",
                    "call it outside `if rank == 0:`, and give all processes the same number of batches",
                )
            raise QuorateError(
                f"all workers must make the same number of steps, but {counts}",
                "give all the same number of batches, e.g. by `itertools.islice(loader, n)`; skip none on one rank",
            )

    def _compare_at_end(self) -> bool:
        """Compare the rates that no round has compared, and return whether all processes have saved checkpoints."""
        for loop in self._loops:
            if not loop.traits.resumable_in_loop:
                loop.compare_rates()
        if self._loops[0].traits.equal_replicas:
            return False
        return all(each for (each,) in self._model.everyone.gather_numbers([self._uses.saves_checkpoints]))

    def __enter__(self) -> DistributedLoop:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Unless an error occurred, check that step counts match and average the model; then always clean up."""
        # The programs are closed last: they may be in the next step already, and their messages for that step must
        # still arrive. A rank reaches the average only when it has received what the others have sent.
        with self._cleanup:
            try:
                if kind is None:
                    self._uneven.finish()
                    with self._time_communication():
                        self._require_equal_steps("")
                        all_save = self._compare_at_end()
                        self._average(is_last=True)
                    self._checkpoints.finish()
                    for loop in self._loops:
                        loop.stop()
                    self._uses.finish(all_save, self._loops[0].steps)
                elif kind is KeyboardInterrupt:
                    self._uses.report_interruption()
            finally:
                self._has_ended = True


Driven = DistributedLoop
"""The name of `DistributedLoop` in earlier versions; it stays valid."""
