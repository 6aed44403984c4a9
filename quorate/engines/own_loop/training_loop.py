"""A user's own training loop as one rank of a distributed program."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from types import TracebackType
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from quorate.core.errors import QuorateError
from quorate.engines.own_loop.loop_checkpoints import LoopCheckpoints
from quorate.engines.own_loop.loop_state import warn
from quorate.engines.own_loop.optimizer_loop import OptimizerLoop, Program
from quorate.engines.own_loop.program_adapter import ProgramState
from quorate.engines.own_loop.replicas import Replicas
from quorate.engines.own_loop.replicated_model import ReplicatedModel, assign_statistics, require_disjoint
from quorate.engines.own_loop.same_batches import FirstBatch
from quorate.engines.own_loop.sharding import get_local
from quorate.engines.own_loop.wrappers import find_ddp_wrappers, silence_ddp, unwrap_model, unwrap_optimizers
from quorate.engines.processes.node import ProcessNode
from quorate.exchange.exchange import Exchange

_COMPARISONS: WeakKeyDictionary[ProcessNode, Iterator[int]] = WeakKeyDictionary()
"""A counter of step-count comparisons for each node; per node, because an error may leave the processes' counters
unequal.
"""


class DistributedLoop:
    """Trains a model by a distributed program in the user's own loop; a context manager.

    The loop may clip gradients, accumulate them over several `backward()`, use a `GradScaler`, call
    `optimizer.step(closure)`, freeze or unfreeze layers, and add parameter groups: the same on all workers. All workers
    must make the same number of steps. Running statistics, such as BatchNorm's, are averaged wherever gradients or
    parameters are. At the end of the context, all workers get the average of their parameters and buffers.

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

    Raises:
        QuorateError: If optimizers share a parameter, or one calls its closure several times. At
            the end of the context, if the workers have made different numbers of steps. From `optimizer.step()`, a
            RunError that names the ranks that have failed or are late.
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
    ) -> None:
        """Unwrap the model and optimizers, and attach the distributed program to each optimizer."""
        model, optimizers = unwrap_model(model), unwrap_optimizers(optimizer)
        require_disjoint(model, optimizers)
        self._node, self._model = node, ReplicatedModel(model, optimizers, node)
        self._loops = [
            OptimizerLoop(
                *(model, each, statistics, program, exchange or Exchange(), node, self._model.replicas.node),
                *(weights, seed + number, self._prepare_exchange),
            )
            for number, (each, statistics) in enumerate(
                zip(optimizers, assign_statistics(model, optimizers), strict=True)
            )
        ]
        if self._model.is_sharded and not self._loops[0].traits.accepts_sharded_model:
            raise QuorateError(
                f"`{self._loops[0].name or 'this program'}` can't train a sharded model",
                'use "diloco", "local_sgd" or "synchronous_sgd"',
            )
        self._silenced: list[DistributedDataParallel] = []
        with ExitStack() as stack:
            self._cleanup = stack
            for wrapper in find_ddp_wrappers(model):
                self._disable_ddp_sync(wrapper)
            for loop in self._loops:
                stack.callback(loop.close)
            self._checkpoints = LoopCheckpoints(self._loops, self._model)
            stack.callback(self._checkpoints.close)
            self._checkpoints.start()
            self._first_batch: FirstBatch | None = FirstBatch(model, lambda wrapper: self._disable_ddp_sync(wrapper))
            stack.callback(self._first_batch.close)
            self._cleanup = stack.pop_all()
        self._has_ended = False

    @property
    def steps(self) -> int:
        """The number of gradients that have been exchanged; the maximum over all optimizers."""
        return max(loop.steps for loop in self._loops)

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
        """Give all workers the average of their parameters and buffers now. All processes must call this.

        The average is not compressed. The program's own synchronisations stay at their steps.
        """
        if self._has_ended:
            return
        self._require_equal_steps("`loop.synchronize()`")
        self._model.average(self._weight)
        for loop in self._loops:
            loop.copy_from_model(statistics=True)

    def average_copy(self, model: nn.Module) -> None:
        """Average a copy of the model over the workers, in place. All processes must call this.

        Args:
            model: A module that follows this worker's model and is not trained, such as a moving average of it.
        """
        if self._has_ended:
            raise QuorateError("the loop has ended", "call `loop.average_copy` within the `with`")
        self._require_equal_steps("`loop.average_copy()`")
        replicas, tensors = self._model.replicas, (*model.parameters(), *model.buffers())
        parts = [get_local(each) for each in tensors if each.is_floating_point() or each.is_complex()]
        weight = 1 / replicas.node.size if self._weight is None else self._weight
        replicas.average(replicas.find_different(parts), weight)

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Load the average of all workers into the model within this context, for validation or export.

        All processes must enter it. Afterwards, each has its own parameters again, so the training does not change.
        """
        if self._has_ended:
            yield
            return
        self._require_equal_steps("`loop.averaged()`")
        with self._model.show_average(self._weight):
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
        self._require_equal_steps("`loop.checkpoint()`")
        with self._model.show_average(self._weight), self._checkpoints.gather():
            yield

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

    def _disable_ddp_sync(self, wrapper: DistributedDataParallel) -> None:
        """Keep a `DistributedDataParallel` wrapper from communicating until the loop ends."""
        if wrapper not in self._silenced:
            self._silenced.append(wrapper)
            self._cleanup.enter_context(silence_ddp(wrapper))

    def _prepare_exchange(self, loop: OptimizerLoop) -> None:
        """Run the checks before a gradient exchange; restart the program if new parameters became trainable."""
        if self._model.shows_average:
            raise QuorateError(
                "the loop has made a step within `loop.averaged()` or `loop.checkpoint()`, which would be undone",
                "train outside these contexts; to keep the average, call `loop.synchronize()`",
            )
        self._checkpoints.drop_pending()
        if self._first_batch is not None:
            first, self._first_batch = self._first_batch, None
            first.compare(loop.trained.values(), self._model.everyone)
            if names := self._model.find_unoptimized():
                warn(
                    self._model.everyone,
                    f"no optimizer of the loop has the parameter `{names[0]}`, so its gradient is not exchanged; pass a"
                    " list of all optimizers, or freeze it by `requires_grad_(False)`",
                )
        if loop.has_new_parameters():
            self._restart(loop)

    def _restart(self, loop: OptimizerLoop) -> None:
        """Start the program again, with the parameters that have become trainable."""
        replicas: Replicas = self._model.replicas
        known: list[Tensor] = [get_local(each) for each in (loop.trained | loop.find_statistics()).values()]
        weight = 1 / replicas.node.size if self._weight is None else self._weight
        replicas.average(replicas.find_different(known), weight)
        replicas.broadcast(
            [get_local(each) for name, each in loop.find_parameters().items() if name not in loop.trained]
        )
        if loop.steps and self._checkpoints.has_memory(loop):
            warn(
                self._model.everyone,
                f"more parameters are trained from step {loop.steps + 1} on, so the workers have averaged their models,"
                " and outer momentum and the residuals of the codec start from zero",
            )
        step = loop.node.state.step
        if loop.traits.chooses_strategy:
            step = 0  # it measures the machines again
        loop.start(ProgramState(step), tuple(loop.trained))

    def _require_equal_steps(self, what: str) -> None:
        """Finish the current step, and raise unless all workers have made equally many; `what` names the caller."""
        for loop in self._loops:
            loop.finish_step()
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
                    self._require_equal_steps("")
                    self._model.average(self._weight)
                    self._checkpoints.finish()
                    for loop in self._loops:
                        loop.stop()
            finally:
                self._has_ended = True


Driven = DistributedLoop
"""The name of `DistributedLoop` in earlier versions; it stays valid."""
