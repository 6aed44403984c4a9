"""A client's local training, described as a value (`LocalWork`) that an engine executes.

`train` is the definition; `quorate/engines/local_training` trains many clients at once, and is tested against it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Literal, overload

import torch
from torch import Tensor

from quorate.core.errors import QuorateError, RecipeError
from quorate.core.layout import Layout
from quorate.core.missing_gradients import empty_sum, find_marked, mark
from quorate.core.prng import Rand
from quorate.core.trees import Tree
from quorate.federated.lazy_updates import materialize_tensor
from quorate.tasks.data import epoch_order
from quorate.training.device_gradient import DeviceGradient
from quorate.training.gradient import Batch, Gradient
from quorate.training.optimizer import Optimizer

FIRST_ROUND = "first_round"
"""Key in a request's `numbers`: the first round of the current training run, if another one came before it."""
_NO_STATE: Tree = {}


@dataclass(frozen=True)
class LocalSettings:
    """How clients train, where their algorithm does not decide otherwise.

    Args:
        optimizer: the client's optimizer; its state is reset in every round, but its scheduler continues.
        epochs: E, local epochs: passes over the client's samples, at least 1.
        batch: B, the local batch size; "full": all samples.

    Raises:
        RecipeError: if a number is out of range.
    """

    optimizer: Optimizer
    epochs: int = 1
    batch: int | Literal["full"] = 10

    def __post_init__(self) -> None:
        if self.epochs < 1:
            raise RecipeError(
                f"`epochs` is the number of passes over a client's samples, at least 1; got {self.epochs}", "epochs = 1"
            )
        if self.batch != "full" and self.batch < 1:
            raise RecipeError(
                f'`batch` is the number of samples per step, at least 1, or "full"; got {self.batch}', "batch = 10"
            )


@dataclass(frozen=True)
class Local:
    """A client's view of a round, which is passed to the algorithm: its samples, and methods to plan training on them.

    Args:
        client: the client's number.
        round: round number, from 0.
        clients: number of clients, present or not.
        shard: (n,) indices of the client's samples in the training data.
        settings: the recipe's local training settings.
        layout: layout of the flat parameter vector.
        initial: (d,), the global model before the first round; read-only.
        rand: the run's random stream.
        numbers: the request's scalar values.
        smallest_batch: minimum batch size that the model needs.
        sampling_weights: (n,) relative probabilities of drawing each sample; None: each is drawn once per epoch.
    """

    client: int
    round: int
    clients: int
    shard: Tensor
    settings: LocalSettings
    layout: Layout
    initial: Tensor
    rand: Rand
    numbers: Mapping[str, float] = field(default_factory=dict)
    smallest_batch: int = 1
    sampling_weights: Tensor | None = None

    @property
    def samples(self) -> int:
        """Number of the client's samples."""
        return self.shard.shape[0]

    @property
    def lr(self) -> float:
        """The learning rate of the client's steps, including the factor of the schedule.

        Raises:
            RecipeError: if the client's optimizer is not plain gradient descent.
        """
        return plain_lr(self.settings.optimizer) * self.numbers.get("factor", 1.0)

    def work(
        self,
        start: Tensor,
        *,
        epochs: int | None = None,
        batch: int | Literal["full"] | None = None,
        purpose: str = "batch",
        proximal: float = 0.0,
        anchor: Tensor | None = None,
        shift: Tensor | None = None,
        trainable: tuple[slice, ...] | None = None,
        share: float = 1.0,
    ) -> LocalWork:
        """Plan local steps; the samples are shuffled in every epoch.

        Args:
            epochs: number of local epochs; None: the recipe's.
            batch: batch size; None: the recipe's.
            purpose: names the random stream; in one round, local work for different purposes shuffles differently.
            proximal: see `LocalWork`, like `anchor`, `shift` and `trainable`.
            share: fraction of the server's step limit for this work; if a client does local work several times in a
                round, the fractions sum to 1.
        """
        count, size = epochs or self.settings.epochs, batch or self.settings.batch
        orders: Sequence[Tensor] = (self.shard,) * count
        if size != "full":
            names = (purpose, "round", self.round, self.client)
            streams = [(self.rand, (*names, epoch)) for epoch in range(count)]
            orders = ShuffledEpochs(self.shard, streams, self.sampling_weights)
        allowed = self.numbers.get("steps")
        return LocalWork(
            start,
            orders,
            size,
            self.settings.optimizer,
            self.rand,
            ("forward", purpose, self.round, self.client),
            self.numbers.get("factor", 1.0),
            proximal,
            anchor,
            shift,
            trainable,
            None if allowed is None else math.ceil(share * allowed),
            smallest_batch=self.smallest_batch,
            rounds_before=self.round - int(self.numbers.get(FIRST_ROUND, 0)),
        )

    def accumulation(self, at: Tensor, samples: Tensor) -> LocalWork:
        """Plan the computation of the mean gradient at parameters `at` (d,) over `samples` (n,).

        The computation uses the recipe's batches.
        """
        stream, settings = ("forward", "accumulation", self.round, self.client), self.settings
        return LocalWork(
            at,
            [samples],
            settings.batch,
            settings.optimizer,
            self.rand,
            stream,
            accumulates=True,
            smallest_batch=self.smallest_batch,
        )


@dataclass(frozen=True)
class LocalWork:
    """Local steps of one client: each on one batch, by w <- step(w, gradient + proximal (w - anchor) + shift).

    Args:
        start: (d,), the parameters before the first step; read-only.
        orders: the order of the samples in each epoch, (n,) positions in the training data. An epoch is divided into
            batches, of which the last may be smaller; without samples there is none.
        batch: batch size; "full": an epoch is one step.
        optimizer: the local optimizer, which starts with a fresh state.
        rand: the run's random stream.
        stream: names the random stream of stochastic modules such as dropout.
        factor: multiplier of the learning rate.
        proximal: mu of the proximal term of FedProx; 0 for none.
        anchor: (d,), the centre of the proximal term; None: `start`.
        shift: (d,), a correction that is added to every gradient; None for none.
        trainable: slices of the parameters that are trained, the others are frozen; None: all.
        max_steps: maximum number of steps; None: all steps of the epochs.
        accumulates: whether to return the mean gradient over all samples at `start` instead of taking steps.
        smallest_batch: minimum batch size that the model needs; if an epoch's last batch is smaller, it is merged into
            the previous one.
        rounds_before: number of earlier rounds; a script's scheduler starts at this number times the steps of all
            epochs.
        scheduler_steps: the scheduler's step for each local step, in place of those that follow `rounds_before`.
        state: state that the user's own training function has kept from the client's last round.
    """

    start: Tensor
    orders: Sequence[Tensor]
    batch: int | Literal["full"]
    optimizer: Optimizer
    rand: Rand
    stream: tuple[str | int, ...]
    factor: float = 1.0
    proximal: float = 0.0
    anchor: Tensor | None = None
    shift: Tensor | None = None
    trainable: tuple[slice, ...] | None = None
    max_steps: int | None = None
    accumulates: bool = False
    smallest_batch: int = 1
    rounds_before: int = 0
    scheduler_steps: Sequence[int] | None = None
    state: Tree = field(default_factory=dict)

    def _epoch_batch_sizes(self, samples: int) -> list[int]:
        """Return the batch sizes of an epoch with `samples` samples."""
        if not samples or self.batch == "full":
            return [samples] if samples else []
        whole, rest = divmod(samples, self.batch)
        sizes = [self.batch] * whole
        if whole and 0 < rest < self.smallest_batch:
            sizes[-1] += rest
        elif rest:
            sizes.append(rest)
        return sizes

    @property
    def batches(self) -> Iterator[Batch]:
        """The batches, in order."""
        number = 0
        for order in self.orders:
            for piece in order.split(self._epoch_batch_sizes(len(order))) if len(order) else ():
                if number == self.max_steps:
                    return
                yield Batch(piece, len(piece), (*self.stream, number), self.rand)
                number += 1

    @cached_property
    def sizes(self) -> list[int]:
        """The sizes of the batches, in order."""
        return self._all_sizes() if self.max_steps is None else self._all_sizes()[: self.max_steps]

    @property
    def schedule(self) -> Sequence[int]:
        """The step of a script's scheduler, counted from 0, for each batch."""
        if self.scheduler_steps is not None:
            return self.scheduler_steps
        steps = len(self._all_sizes())
        return range(self.rounds_before * steps, (self.rounds_before + 1) * steps)

    def _all_sizes(self) -> list[int]:
        """Return the batch sizes of all epochs, ignoring `max_steps`."""
        sizes = list[int]()
        orders = self.orders
        lengths = orders.lengths if isinstance(orders, ShuffledEpochs) else [order.shape[0] for order in orders]
        for n in lengths:
            sizes += self._epoch_batch_sizes(n)
        return sizes

    @property
    def samples(self) -> int:
        """Number of per-sample gradients, the measure of computing costs."""
        return sum(self.sizes)


class ShuffledEpochs(Sequence[Tensor]):
    """A client's samples in a new random order for each epoch, drawn when the first one is read.

    Args:
        shard: (n,) indices of the samples.
        streams: random stream of each epoch, and the names to fold into it.
        weights: (n,) relative probabilities of drawing each sample; None: each is drawn once per epoch.
    """

    def __init__(
        self, shard: Tensor, streams: Sequence[tuple[Rand, tuple[str | int, ...]]], weights: Tensor | None = None
    ) -> None:
        self._shard, self._streams, self._weights = shard, streams, weights
        self._orders: list[Tensor] | None = None

    @property
    def lengths(self) -> list[int]:
        """Number of samples of each epoch."""
        return [self._shard.shape[0]] * len(self._streams)

    @overload
    def __getitem__(self, place: int) -> Tensor: ...

    @overload
    def __getitem__(self, place: slice) -> list[Tensor]: ...

    def __getitem__(self, place: int | slice) -> Tensor | list[Tensor]:
        """Return the order (n,) of an epoch, or those of several."""
        if self._orders is None:
            n = self._shard.shape[0]
            drawn = (epoch_order(n, rand.fold(*names).generator(), self._weights) for rand, names in self._streams)
            self._orders = [self._shard.index_select(0, order) for order in drawn]
        return self._orders[place]

    def __len__(self) -> int:
        """Return the number of epochs."""
        return len(self._streams)


@dataclass(frozen=True)
class Trained:
    """The result of local work.

    Args:
        parameters: (d,) the parameters after the last step.
        loss: mean over the steps, without the proximal term.
        steps: number of steps done.
        gradient: (d,) the mean gradient over all samples, if the work `accumulates`; else None.
        state: state that the user's own training function keeps for the client's next round.
    """

    parameters: Tensor
    loss: float
    steps: int
    gradient: Tensor | None = None
    state: Tree = field(default_factory=dict)


Train = Callable[[Sequence[LocalWork]], Sequence[Trained | QuorateError]]
"""Carries out the local work of many clients; returns a result, or an error, for each."""


def train(
    gradient: Callable[[Tensor, Batch], tuple[float, Tensor]],
    layout: Layout,
    work: LocalWork,
    device: torch.device | None = None,
) -> Trained:
    """Carry out local work, step by step.

    Args:
        gradient: returns the loss of a batch, and its gradient (d,).
        device: The GPU on which the steps are taken; the result is on the CPU. None: that of a `DeviceGradient`, or
            else the device of the work's tensors.

    Raises:
        TaskError: if the task fails, or a loss is not finite.
    """
    device = device or find_gpu(gradient)
    if device is None:
        if work.accumulates:
            return _accumulate(gradient, work)
        return _take_steps(gradient, layout, work, work.start.clone())
    start = materialize_tensor(work.start)
    if work.accumulates:
        trained = _accumulate(gradient, replace(work, start=start.to(device)))
        assert trained.gradient is not None
        return replace(trained, parameters=work.start, gradient=trained.gradient.cpu())
    anchor = materialize_tensor(start if work.anchor is None else work.anchor).to(device) if work.proximal else None
    shift = None if work.shift is None else materialize_tensor(work.shift).to(device)
    trained = _take_steps(gradient, layout, replace(work, anchor=anchor, shift=shift), start.to(device, copy=True))
    return replace(trained, parameters=trained.parameters.cpu())


def find_gpu(gradient: object) -> torch.device | None:
    """Return the GPU on which a gradient function computes, or None.

    Local work must move to this GPU.
    """
    return gradient.device if isinstance(gradient, DeviceGradient) else None


def _take_steps(
    gradient: Callable[[Tensor, Batch], tuple[float, Tensor]], layout: Layout, work: LocalWork, parameters: Tensor
) -> Trained:
    """Run the optimizer steps of local work on `parameters` (d,), a copy of its start that may be overwritten."""
    step = _plain_step(gradient, layout, work)
    if step is not None:
        losses = [step(parameters, batch) for batch in work.batches]
        return Trained(parameters, sum(losses) / len(losses) if losses else 0.0, len(losses))
    update = work.optimizer.update(layout)
    state = _NO_STATE
    anchor = work.start if work.anchor is None else work.anchor
    losses = []
    end = layout.numel - layout.buffers  # of what is trained by gradients
    frozen = []
    if work.trainable is not None:  # as in PyTorch, a frozen layer still updates its running statistics
        frozen = _complement([place for place in work.trainable if place.start < end], end)
    for batch, step_number in zip(work.batches, work.schedule, strict=False):
        loss, slope = gradient(parameters, batch)
        missing = find_marked(layout, slope) if work.proximal or work.shift is not None else ()
        if work.proximal:
            slope[:end].add_(parameters[:end], alpha=work.proximal).sub_(anchor[:end], alpha=work.proximal)
        if work.shift is not None:
            slope[:end] += work.shift[:end]
        for place in (layout.entries[name] for name in missing):
            is_pulled = work.proximal and not torch.equal(parameters[place], anchor[place])
            if not is_pulled and (work.shift is None or not work.shift[place].any()):
                mark(slope[place])  # the algorithm adds no gradient either
        for place in frozen:
            slope[place] = 0
        before = [parameters[place].clone() for place in frozen]
        parameters, state = update(parameters, slope, update.state_at_step(state, step_number), work.factor)
        for place, values in zip(frozen, before, strict=True):
            parameters[place] = values  # weight decay or momentum may have changed them
        losses.append(loss)
    return Trained(parameters, sum(losses) / len(losses) if losses else 0.0, len(losses))


def _plain_step(gradient: object, layout: Layout, work: LocalWork) -> Callable[[Tensor, Batch], float] | None:
    """Return a fast step function if every step is plain `w - lr (gradient + decay w)` on all parameters; else None."""
    changed = work.proximal or work.shift is not None or work.trainable is not None or layout.first_steps
    if type(gradient) not in (Gradient, DeviceGradient) or changed or work.optimizer.plain is None:
        return None
    assert isinstance(gradient, Gradient)
    lr, decay = work.optimizer.plain
    return partial(gradient.descend, lr=lr * work.factor, decay=decay)


def _accumulate(gradient: Callable[[Tensor, Batch], tuple[float, Tensor]], work: LocalWork) -> Trained:
    """Return the mean of loss and gradient over all samples; each batch is one step."""
    total, loss, samples = empty_sum(work.start), 0.0, work.samples
    batches = list(work.batches)
    whole = gradient.normalize(work.start, batches) if isinstance(gradient, Gradient) and len(batches) > 1 else None
    for batch in batches:
        value, slope = gradient(work.start, batch._replace(normalizers=whole))
        total.add_(slope, alpha=batch.size / samples)
        loss += value * batch.size / samples
    return Trained(work.start, loss, len(work.sizes), total)


def _complement(places: Sequence[slice], d: int) -> list[slice]:
    """Return the slices of a vector of length `d` that the sorted slices `places` do not cover."""
    ends = [0, *(place.stop for place in places)]
    starts = [*(place.start for place in places), d]
    return [slice(a, b) for a, b in zip(ends, starts, strict=True) if a < b]


def limit_steps(work: LocalWork, steps: int) -> LocalWork:
    """Return a copy of the local work that ends after at most `steps` steps."""
    return replace(work, max_steps=steps if work.max_steps is None else min(steps, work.max_steps))


def plain_lr(optimizer: Optimizer) -> float:
    """Return the learning rate of plain gradient descent.

    Raises:
        RecipeError: if the optimizer is another one, or has momentum.
    """
    settings = optimizer.settings
    extra = next((name for name in ("momentum", "maximize") if settings.get(name, 0) != 0), None)
    if optimizer.name.lower() != "sgd" or extra:
        raise RecipeError(
            f"this algorithm needs plain gradient descent, not `{optimizer.name}`"
            + (f" with `{extra}`" if extra else ""),
            '[optimizer]\nname = "sgd"\nlr = 0.1',
        )
    return float(settings.get("lr", 1e-3))
