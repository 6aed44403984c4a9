"""Lets `auto` run one program after the other on the same state, on all workers, some of them, or one."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from math import inf, nan
from typing import Any

import torch
from torch import Tensor

from quorate.core.device_time import finish
from quorate.core.flat_views import FlatView, materialize, write_slice
from quorate.core.node import Node
from quorate.core.precision import widen
from quorate.core.trees import Tree, branch, flatten, leaf, leaves, nest
from quorate.exchange.exchange import Exchange
from quorate.programs.auto_choice.crew import Crew
from quorate.programs.auto_choice.drift import DriftMonitor
from quorate.programs.auto_choice.ways import CHOICE, LOW_RANK, STREAMED, Way
from quorate.programs.common.load_balancing import LOAD, weights_at
from quorate.programs.local_steps.skew import can_find_skew
from quorate.programs.local_steps.stream_averager import OWN_STATE, StreamAverager
from quorate.training.gradient import Batch
from quorate.training.lr_schedules import LearningRate
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

_GROUP = "group"  # in a worker's own state: what only the workers that train have in common
_TICK = 1 << 19  # tag of the messages that tell a waiting rank 0 how far the training is
_ROUNDING = ("bf16", "int8", "int4", *STREAMED)  # codecs that `auto` chooses where the links are too slow for float32
# Running means in the state of torch's optimizers. Other entries may be copies of parameters, which must be exact.
_MOMENTS = frozenset({"exp_avg", "exp_avg_sq", "max_exp_avg_sq", "momentum_buffer"})


class GroupTraining:
    """A view of `Training` in which only some workers train and split each step's samples; "full" means one step's.

    Args:
        members: the ranks of the workers that train.
        total: number of samples per step.
    """

    def __init__(self, training: Training, members: Sequence[int], total: int) -> None:
        """Wrap a `Training` so that only `members` train, sharing `total` samples in each step."""
        self._training, self._members, self.samples = training, members, total

    def __getattr__(self, name: str) -> Any:
        return getattr(self._training, name)

    def divided_batch(self, rank: int, step: int, sizes: Sequence[int], drawn: Sequence[int]) -> Batch:
        """Return a member's batch; see `Training.divided_batch`."""
        of_member = dict(zip(self._members, sizes, strict=True))
        of_all = [of_member.get(each, 0) for each in range(self._training.size)]
        return self._training.divided_batch(self._members[rank], step, of_all, [sum(drawn)])


class OwnDataTraining:
    """A view of `Training` for workers with their own data: load balancing leaves each at least half of its batch.

    A slow worker's gradient has its full weight however few samples it has, and so has its noise.

    Args:
        batch: the mean number of samples per worker and step.
    """

    def __init__(self, training: Training, batch: int) -> None:
        """Wrap a `Training`, raising its smallest batch size to at least half of `batch`."""
        self._training, self.smallest_batch = training, max(training.smallest_batch, batch // 2)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._training, name)


class LoopLikeTraining:
    """A view of `Training` that hides what a user's own loop does not tell, and allows only what such a loop can do."""

    as_loop = True
    any_data = False
    smallest_batch = 1 << 62  # all batches keep their size

    def __init__(self, training: Training) -> None:
        self._training = training

    def __getattr__(self, name: str) -> Any:
        return getattr(self._training, name)


class HandoverNode:
    """A wrapper of a worker's node that carries committed state from one program to the next.

    It also shows the program's gradients to a `DriftMonitor`. To the program, it is the node of the workers that train.

    Args:
        worker: the node of all workers.
        total: samples of a step, of all workers together.
        done: number of steps done.
        shared: state that is equal on all workers.
        own: this worker's state.
    """

    def __init__(
        self, worker: Node, training: Training, optimizer: Optimizer, total: int, done: int, shared: Tree, own: Tree
    ) -> None:
        """Wrap a worker's node, and restore the state, timings and drift monitor that pass between programs."""
        self.worker, self._training, self._optimizer, self._total = worker, training, optimizer, total
        self.done, self.shared, self.own = done, dict(shared), dict(own)
        self.shared |= branch(self.own, _GROUP)
        self.own.pop(_GROUP, None)
        saved = branch(own, CHOICE)
        timed: list[float] = leaf(saved, "timed").tolist() if saved else [0.0, 0.0]
        self._steps, self._before = timed
        self.monitor = DriftMonitor(training.initial(), training.layout.buffers, branch(saved, "drift"))
        self._began, self._way, self._group = worker.now(), Way(), worker
        self._choice: Tree = {}
        self._last_batch: Batch | None = None
        self._ticks = list[Awaitable[None]]()
        self._loss = nan
        self.crew = None if training.script is None else Crew(worker, training, training.script)
        self.skew = 0.0
        """That of the rule's `Conditions`."""
        self.hands_over = False
        """Whether another program follows the present one, which then needs no final average."""
        self.exchange_seconds = inf
        """The shortest time from a gradient to its update, since the strategy began."""
        self.watches_updates = False
        """Whether the monitor gets the optimizer's steps, and not the gradients."""
        self.has_stepped = False
        """Whether this process has made a step, and so has compiled what it needs."""
        self._awaits_update = False
        self._gradient_time = 0.0
        self._next_gradient: tuple[float, Tensor] | None = None

    def __getattr__(self, name: str) -> Any:
        """Forward other attributes to the node of the group that currently trains."""
        return getattr(self._group, name)

    @property
    def parameters(self) -> Tensor:
        """This worker's parameters (d,)."""
        return leaf(self.own, "parameters")

    @property
    def is_check_due(self) -> bool:
        """Whether a worker has asked for a check before its time."""
        return self.crew is not None and self.crew.is_check_due

    @property
    def weight(self) -> float:
        """This worker's weight in averages; 0 if it waits."""
        members, rank = self._way.members(self.worker.size), self.worker.rank
        if self.crew is not None and self.crew.roster is not None:
            return (rank in self.crew.roster.leaders) / len(self.crew.roster.leaders)
        if rank not in members or len(members) == 1:
            return float(rank in members)
        group: Any = GroupTraining(self._training, members, self._total)
        is_known = LOAD in self.shared or self._way.uses_all
        weights = weights_at(group, self.shared, "full", len(members)) if is_known else None
        return 1 / len(members) if weights is None else weights[members.index(rank)]

    def begin(self, way: Way, choice: Tree) -> None:
        """Start training with a strategy, and select the group of workers that take part in it.

        Args:
            choice: the state of `auto` itself, which is committed with each step.
        """
        members = way.members(self.worker.size)
        self._way, self._choice = way, choice
        self.watches_updates = (
            way.streams and self._training.as_loop and can_find_skew(self._optimizer._memory.momentum)
        )
        self.exchange_seconds = inf
        self._group = self.worker.among(members) if way.left_out and self.worker.rank in members else self.worker

    def step_seconds(self) -> float:
        """Return the mean time of a step since `reset_timer`."""
        return (self._before + self.worker.now() - self._began) / max(1.0, self._steps)

    def reset_timer(self) -> None:
        """Restart the measurement of the mean step time."""
        self._steps, self._before, self._began = 0.0, 0.0, self.worker.now()

    async def time_next_gradient(self) -> float:
        """Return the seconds of the next gradient; a loop can't repeat it, so the program that runs next gets it."""
        began = self._read_device_clock()
        batch = self._training.batch(self.worker.rank, self.done, self._total // self.worker.size)
        if self._training.in_loop:
            self._next_gradient = await self.worker.compute(self._training.gradient, self.parameters, batch)
        else:
            trial = batch._replace(is_trial=True)
            await self.worker.compute(self._training.gradient, self.parameters, trial, samples=batch.size)
        return self._read_device_clock() - began

    def _read_device_clock(self) -> float:
        """Return the time at which a GPU has done the work that a loop has queued, for which the host waits."""
        if self._training.script is not None:
            finish(self.parameters.device)
        return self.worker.now()

    def compute(self, function: Callable[..., Any], *args: Any, samples: float = 0, donate: bool = False) -> Any:
        """Run a function on the worker's node, recording gradients and their compressed mean in the drift monitor."""
        if function == self._training.gradient:
            return self._record_gradient(self.worker.compute(function, *args, samples=samples), *args)
        if self._awaits_update:
            self._awaits_update = False
            return self._record_update(self.worker.compute(function, *args, donate=donate))
        if donate and self._way.is_synchronous:
            self.exchange_seconds = min(self.exchange_seconds, self.worker.now() - self._gradient_time)
        if donate and self._way.codec in LOW_RANK:  # the optimizer's step, the only such call of `synchronous_sgd`
            self.monitor.add_aggregate(args[1], self.weight)
        return self.worker.compute(function, *args, samples=samples, donate=donate)

    async def _record_gradient(
        self, computed: Awaitable[tuple[float, Tensor]], parameters: Tensor, batch: Batch
    ) -> tuple[float, Tensor]:
        """Await a loss and gradient, record the gradient in the drift monitor, and return both."""
        loss, gradient = self._next_gradient or await computed
        self._next_gradient = None
        self._awaits_update = self.watches_updates
        if self.watches_updates:
            self.monitor.begin_update(parameters)
        elif not self._way.is_on_time:
            self.monitor.add_gradient(gradient, self.done, self._way.drift_period, averages=not self._way.streams)
        self._last_batch = batch
        if self._way.is_synchronous:  # where the host waits for the exchange next anyway
            self._gradient_time = self._read_device_clock()
        return loss, gradient

    async def _record_update(self, computed: Awaitable[tuple[Tensor, Tree]]) -> tuple[Tensor, Tree]:
        parameters, state = await computed
        self.monitor.end_update(parameters, self.done, self._way.drift_period)
        return parameters, state

    def restore(self, shared: Tree, own: Tree) -> tuple[int, Tree, Tree]:
        """Return (steps done, shared, own) from the carried-over state, using the given values for missing entries."""
        held = {**self.shared, **self.own}
        for name, value in {**shared, **own}.items():
            if name not in held and isinstance(value, Tensor) and not isinstance(value, FlatView):
                held[name] = value.clone()  # the program may donate it, and `training.initial()` is read-only
        found = []
        for given, before in ((shared, self.shared), (own, self.own)):
            found.append({name: held.get(name, value) for name, value in given.items()})
            found[-1] |= {name: before[name] for name in (LOAD, *OWN_STATE) if name in before}  # in no initial state
        return self.done, found[0], found[1]

    def commit(
        self, step: int, loss: float, shared: Tree, own: Tree, metrics: Mapping[str, float] | None = None
    ) -> None:
        """Commit a step, storing parameters and optimizer state as the worker's own under every strategy."""
        moved = {name: shared[name] for name in ("parameters", "optimizer") if name in shared}
        self._steps += step - self.done  # a loop's average commits a step again
        self.has_stepped |= step > self.done
        self.done, self._loss = step, loss
        self.shared = {name: each for name, each in shared.items() if name not in moved}
        self.own = {**own, **moved}
        if self._tick_sender() == self.worker.rank:
            self._ticks.append(self.worker.send(0, (torch.tensor([step], device="cpu"),), _TICK))
        if self._needs_comparison() or self._needs_sharing():
            raise _Interrupted
        self._commit_to_worker()

    def _needs_comparison(self) -> bool:
        """Return whether the monitor needs a gradient at the average, for the check after this step."""
        if self._training.as_loop:  # which computes no further gradient
            return False
        return bool(self._way.overlap) and self.done == self._way.until and self._last_batch is not None

    def _needs_sharing(self) -> bool:
        """Return whether waiting workers need the model, so that any of them can continue from a checkpoint."""
        return not self._way.uses_all and self.worker.should_checkpoint(self.done)

    def _commit_to_worker(self) -> None:
        """Commit the current step to the underlying node, adding the choice, timing and drift state of `auto`."""
        timed = torch.tensor(
            [self._steps, self._before + self.worker.now() - self._began], dtype=torch.float64, device="cpu"
        )
        own: Tree = {**self.own, CHOICE: {"timed": timed, "drift": self.monitor.state()}}
        gain = {"speedup": self._way.gain} if self._way.gain else None
        shared: Tree = {name: each for name, each in self.shared.items() if name != CHOICE}
        if self._way.left_out and shared:
            shared, own = {}, {**own, _GROUP: shared}
        self.worker.commit(self.done, self._loss, {**shared, CHOICE: self._choice}, own, gain)

    def _tick_sender(self) -> int | None:
        """Return the rank that notifies an idle rank 0 of each step; None if none is needed.

        The notifications let rank 0 record times.
        """
        way = self._way
        if way.alone == 0 or (way.alone < 0 and 0 not in way.left_out) or not self.worker.supports_point_to_point:
            return None
        return way.members(self.worker.size)[0]

    async def run(self, program: Callable[[], Awaitable[object]], until: int) -> None:
        """Run a program until step `until` or a checkpoint that needs all workers.

        If this worker is left out, it waits until then instead.
        """
        self._last_batch = None
        is_member = self.worker.rank in self._way.members(self.worker.size)
        try:
            await (program() if is_member else self._follow_steps(until))
        except _Interrupted:
            await self._finish_step()
        await self._finish_ticks()

    async def _finish_step(self) -> None:
        """Do the asynchronous work that `commit` can't await, then commit the step.

        This work is the drift comparison and the state sharing.
        """
        if self._needs_comparison() and self._last_batch is not None:
            batch = self._last_batch._replace(is_trial=True)
            average = leaf(self.shared, "average").to(self.parameters) if self._way.streams else self.parameters
            _, gradient = await self.worker.compute(self._training.gradient, average, batch, samples=batch.size)
            self.monitor.compare_with_average(gradient)
        if self._needs_sharing():
            began, before = self.worker.now(), dict(self.own)
            await self._finish_ticks()
            await self._share_state()
            # A checkpoint must change neither the state of those who train, nor the measured time of their steps.
            if self.worker.rank in self._way.members(self.worker.size):
                self.own = before
            self._began += self.worker.now() - began
        self._commit_to_worker()

    async def _finish_ticks(self) -> None:
        """Wait until all step notifications to rank 0 have been sent."""
        while self._ticks:
            await self._ticks.pop()

    async def _follow_steps(self, until: int) -> None:
        """Commit each step up to `until` without training, while other workers compute it."""
        sender = self._tick_sender()
        for step in range(self.done + 1, until + 1):
            if self.worker.rank == 0 and sender is not None:
                await self.worker.recv(sender, (torch.tensor([step], device="cpu"),), _TICK)
            self.commit(step, nan, {}, {"parameters": self.parameters, "optimizer": branch(self.own, "optimizer")})

    async def train_alone(self, learning_rate: LearningRate, until: int) -> None:
        """Train up to step `until` on this worker alone, computing all samples of each step."""
        node, training, total = self.worker, self._training, self._total
        update = self._optimizer.update(training.layout)
        parameters, state = self.parameters, branch(self.own, "optimizer")
        sizes = [total if rank == node.rank else 0 for rank in range(node.size)]
        for step in range(self.done, until):
            samples = training.divided_batch(node.rank, step, sizes, [step * total])
            loss, gradient = await node.compute(training.gradient, parameters, samples, samples=samples.size)
            factor = learning_rate(step, node.size)
            parameters, state = await node.compute(update.at(step), parameters, gradient, state, factor, donate=True)
            self.commit(step + 1, loss, {}, {"parameters": parameters, "optimizer": state})
            while len(self._ticks) > 1:
                await self._ticks.pop(0)

    async def change_to(self, way: Way) -> None:
        """Prepare the workers' parameters, optimizer and codec state for a new strategy, after a synchronisation."""
        before, size = self._way, self.worker.size
        if before.streams and way.streams:
            return
        if before.streams:
            await self._end_stream()
        if self.done and not before.uses_all and not set(way.members(size)) <= set(before.members(size)):
            await self._share_state()
        elif (
            not before.is_synchronous
            and way.is_synchronous
            and way.alone < 0
            and self.worker.rank in before.members(size)
        ):
            await self._average_optimizer(self._group, self.weight, rounds_moments=before.codec in _ROUNDING)
        self._reset_exchange()

    async def end_local_steps(self) -> None:
        """Give all workers the same parameters and optimizer state, also between two synchronisations."""
        if self._way.streams:
            await self.change_to(Way())
        else:
            await self._share_state()
            self._reset_exchange()

    async def _end_stream(self) -> None:
        """Average the parameters, which `streaming_sgd` leaves different at a check."""
        training, way = self._training, self._way
        exchange = way.exchange(Exchange(), training.layout)
        average = leaf(self.shared, "average")
        averager = StreamAverager(self.worker, training, exchange, way.rounds, self.own, average)
        group: Any = GroupTraining(training, way.members(self.worker.size), self._total)
        averager.weights = weights_at(group, self.shared, "full", self.worker.size)
        await averager.finish(self.done, ())
        self.own["parameters"] = averager.local

    async def average_all(self) -> None:
        """Average the parameters and optimizer state over all workers.

        This is done on resuming from a checkpoint at which only some workers trained.
        """
        self.own["parameters"] = await self._average_parameters(1 / self.worker.size)
        await self._average_optimizer(self.worker, 1 / self.worker.size)
        for state in (self.shared, self.own):
            state.pop(LOAD, None)
        self._reset_exchange()

    async def _share_state(self) -> None:
        """Give all workers the mean parameters and optimizer state of those who have trained."""
        way = self._way
        weight = self.weight if not way.is_synchronous else float(self.worker.rank == way.members(self.worker.size)[0])
        self.own["parameters"] = await self._average_parameters(weight)
        await self._average_optimizer(self.worker, weight)

    async def _average_parameters(self, weight: float) -> Tensor:
        """Return the weighted mean (d,) of all workers' parameters."""
        parameters = self.parameters
        mean = await self.worker.all_reduce(widen(materialize(parameters), copy=True), weight)
        if isinstance(parameters, FlatView):  # a script's own tensors
            write_slice(parameters, slice(0, len(mean)), mean)
            return parameters
        return mean.to(parameters)

    async def _average_optimizer(self, node: Node, weight: float, *, rounds_moments: bool = False) -> None:
        """Replace the optimizer state by its weighted mean over a node's workers, including those that have none yet.

        Args:
            rounds_moments: whether running means of gradients and their squares are sent as bfloat16.
        """
        training = self._training
        if training.in_loop and training.script is not None:
            await training.script.average_optimizer(node)
            return
        update, zeros = self._optimizer.update(training.layout).at(self.done), torch.zeros_like(self.parameters)
        _, like = await node.compute(update, self.parameters.clone(), zeros, {}, 1.0, donate=True)
        held, mean_state = flatten(branch(self.own, "optimizer")), dict[str, Tensor]()
        for name, each in leaves(like):
            value = held.get(name, each)
            if rounds_moments and value.dtype == torch.float32 and name.rpartition(".")[2] in _MOMENTS:
                mean_state[name] = (await node.all_reduce((weight * value).bfloat16())).float()
                continue
            exact = value.clone() if value.is_floating_point() else value.double()
            total = await node.all_reduce(exact, weight)
            mean_state[name] = total if value.is_floating_point() else total.round().to(value.dtype)
        self.own["optimizer"] = nest(mean_state)

    def _reset_exchange(self) -> None:
        """Drop the state of the last codec and period; all workers that train next have the same parameters."""
        for name in ("exchange", "period", "coming", *OWN_STATE):
            self.shared.pop(name, None)
            self.own.pop(name, None)
        self.shared["average"] = self.parameters
        if not isinstance(self.parameters, FlatView):  # of which a program makes its own copy if it needs one
            self.shared["average"] = self.parameters.clone()
        self.monitor.forget_residual()


class _Interrupted(Exception):
    """Raised in `commit` to stop a program when workers have asynchronous work before the step is recorded."""
