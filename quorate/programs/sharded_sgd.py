"""Sharded data parallelism (ZeRO): synchronous SGD in which each worker keeps only a shard of the training state.

`shards` says what is divided among the n workers. Bytes per parameter for Adam in float32, besides activations:

- "states" (stage 1): the optimizer's state, 8 + 8 / n. Any model; the layers need no order.
- "gradients" (stage 2): also the gradients, which are averaged part by part, 4 + 12 / n.
- "parameters" (stage 3): also the parameters, 12 / n. A part of the model is gathered for its forward pass, and again
  for its backward pass, while the next one is under way, so that two parts at a time are whole.

`clip_norm` needs all gradients before the first step: 4 / n more with the last two. Activations are kept as in
`synchronous_sgd`, and nothing is computed twice. A worker sends as many bytes as there, and half as many more with
"parameters". The result has the same bits as that of `synchronous_sgd` with the collective `naive`, except with
`clip_norm`, whose norm is added up in another order, and where layers of a divided model draw random numbers.

Source: Rajbhandari, Rasley, Ruwase and He, "ZeRO: memory optimizations toward training trillion parameter models", SC
2020, sections 5 (stages) and 7 (communication).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise
from typing import Any, Literal

from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.layout import Layout, PartOfModel
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.trees import Tree, branch, leaf
from quorate.exchange.collectives.common.halves import all_gather
from quorate.exchange.exchange import Exchange
from quorate.programs import ExchangeUse, PlainStepSetup, Plan, Traits, with_plan, with_traits
from quorate.programs.common.whole_batch import WholeBatch
from quorate.programs.parallel.sharded_model import ShardedModel
from quorate.programs.parallel.shared_gradients import average_gradient_shard, require_shareable
from quorate.programs.parallel.shares import shard_boundaries, shard_sizes, whole_parameter_shard_sizes
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer, Update
from quorate.training.splitting.divided_training import DividedTraining
from quorate.training.training import Training

Shards = Literal["states", "gradients", "parameters"]
_DIVIDED = {
    "states": "the optimizer's state",
    "gradients": "the optimizer's state and the gradients",
    "parameters": "the optimizer's state, the gradients and the parameters",
}


def _plan(
    size: int, *, shards: Shards = "states", shares: Sequence[float] = (), exchange: Exchange | None = None, **_: Any
) -> Plan:
    """Validate `shares` and the exchange; return a fixed-size `Plan` that says which state is sharded."""
    if shares and (len(shares) != size or min(shares) < 0 or not 0 < sum(shares) < float("inf")):
        raise RecipeError(
            f"`shares` needs one non-negative number for each of the {size} workers, not all 0; got {list(shares)}",
            f"shares = {[1] * size}, or leave it out for equal shares",
        )
    if exchange is not None:
        require_shareable("sharded_sgd", exchange)
    ends = shard_boundaries(shares, size)
    largest = max(stop - start for start, stop in pairwise(ends))
    return Plan(
        size,
        divided=shards != "states",
        fixed_size=True,
        frees_parts=shards == "parameters",
        summary=(("shards", f"{_DIVIDED[shards]}; at most {largest:.0%} of them on a worker"),),
        plain_step=PlainStepSetup(min(size, 2), min(size, 2), settings={"shares": ()}),
        sends_gradients=True,
        joins_batches=True,
        shards=shards,
        exchange_use=ExchangeUse.ENCODE,
    )


@with_traits(Traits(runs_in_loop=False))
@with_plan(_plan)
async def sharded_sgd(
    node: Node,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    steps: int,
    batch: int | Literal["full"] = 32,
    shards: Shards = "states",
    shares: tuple[float, ...] = (),
    learning_rate: LearningRate = constant,
) -> Tensor | PartOfModel:
    """Train for a number of steps.

    Args:
        steps: number of gradients that each worker computes, at least 1.
        batch: samples per worker and step; "full": all samples of the worker.
        shards: which state is sharded over the workers: optimizer states, also gradients, or also parameters.
        shares: relative sizes of the workers' shards, for machines of unequal memory; empty: all are equal. An
            optimizer that is not elementwise, such as `lamb`, needs whole parameter tensors: the sizes are then as near
            as possible.
        learning_rate: factor of the optimizer's learning rate.

    Returns:
        The parameters (d,), bitwise equal on all workers; if the model is divided, some whole parts of it.
    """
    steps_of = _ShardedOptimizer(node, optimizer, learning_rate, shard_boundaries(shares, node.size), training.layout)
    if shards == "states":
        return await _train_with_whole_model(node, training, exchange, steps_of, steps, batch)
    if not isinstance(training, DividedTraining):
        raise RecipeError(f'`shards = "{shards}"` needs a `DividedTraining`', 'shards = "states"')
    return await _train_with_divided_model(node, training, exchange, steps_of, steps, batch, keep=shards == "gradients")


class _ShardedOptimizer:
    """Applies the optimizer's steps to one worker's shards of the parameters.

    Args:
        ends: the boundaries of the workers' shards, as fractions from 0 to 1.
        whole: the layout of the whole model.
    """

    def __init__(
        self, node: Node, optimizer: Optimizer, learning_rate: LearningRate, ends: Sequence[float], whole: Layout
    ) -> None:
        self._node, self._learning_rate, self._ends, self._whole = node, learning_rate, ends, whole
        self._optimizer, self.clip_norm = optimizer.without_clipping, optimizer.clip_norm

    def divide(self, layout: Layout, start: int = 0) -> list[int]:
        """Return how many elements of a model part each worker holds; `start` is the number in earlier parts."""
        if self._optimizer.elementwise:
            return shard_sizes(layout, self._ends)
        return whole_parameter_shard_sizes(layout, self._ends, start, self._whole.numel)

    def update(self, share: Layout) -> Update | None:
        """Return the optimizer's update function for a shard; None if the shard is empty."""
        return self._optimizer._update_part(share, self._whole) if share.numel else None

    async def __call__(
        self, update: Update | None, share: Tensor, gradient: Tensor, state: Tree, step: int
    ) -> tuple[Tensor, Tree]:
        """Step a shard, and return its new parameters and optimizer state; the old ones may be overwritten."""
        if update is None:
            return share, state
        factor = self._learning_rate(step, self._node.size)
        return await self._node.compute(update.at(step), share, gradient, state, factor, donate=True)

    async def clip(self, gradients: Sequence[Tensor], updates: Sequence[Update | None]) -> Sequence[Tensor]:
        """Clip this worker's gradient shards by the norm of the whole gradient over all workers."""
        if self.clip_norm is None:
            return gradients
        squares = gradients[0].new_zeros(1).double()
        for gradient, update in zip(gradients, updates, strict=True):
            if update is not None:
                trained = update._zero_unstepped(gradient)[: update.layout.parameters.numel]
                squares += trained.double().square().sum()
        norm = float((await self._node.all_reduce(squares)).sqrt())
        if norm <= self.clip_norm:
            return gradients
        return [
            each if update is None else _scale_gradient(each, update.layout, self.clip_norm / (norm + 1e-6))
            for each, update in zip(gradients, updates, strict=True)
        ]


def _scale_gradient(gradient: Tensor, layout: Layout, factor: float) -> Tensor:
    """Return a copy of a gradient multiplied by a factor; its buffer entries are not scaled."""
    gradient = gradient.clone()
    gradient[: layout.parameters.numel] *= factor
    return gradient


async def _train_with_whole_model(
    node: Node,
    training: Training,
    exchange: Exchange,
    advance: _ShardedOptimizer,
    steps: int,
    batch: int | Literal["full"],
) -> Tensor:
    """Train with ZeRO stage 1: each worker has all parameters, and only the optimizer state is sharded."""
    sizes = advance.divide(training.layout)
    first, last = sum(sizes[: node.rank]), sum(sizes[: node.rank + 1])
    layout = training.layout.between(first, last)
    update = advance.update(layout)
    start, shared, own = node.restore({"parameters": training.initial()}, {"optimizer": {}})
    parameters, state = leaf(shared, "parameters"), branch(own, "optimizer")
    whole = WholeBatch(node, training, exchange, batch)
    for step in range(start, steps):
        samples = await whole.join(parameters, training.batch(node.rank, step, batch), training.weights)
        loss, gradient = await node.compute(training.gradient, parameters, samples, samples=samples.size)
        context = StepContext(step, node.rank, node.size, training.rand)
        averaging = average_gradient_shard(node, exchange, gradient, sizes, context, training.weights)
        del gradient
        (mine,) = await advance.clip([await averaging], [update])
        share, state = await advance(update, parameters[first:last].clone(), mine, state, step)
        parameters = await all_gather(node, share, sizes)
        node.commit(step + 1, whole.scale_loss(loss, samples), {"parameters": parameters}, {"optimizer": state})
    return parameters


async def _train_with_divided_model(
    node: Node,
    training: DividedTraining,
    exchange: Exchange,
    advance: _ShardedOptimizer,
    steps: int,
    batch: int | Literal["full"],
    *,
    keep: bool,
) -> PartOfModel:
    """Train with ZeRO stage 2 or 3: parts are gathered for computing and, with `keep`, kept until the backward pass."""
    model = ShardedModel(node, training, advance.divide, keep=keep)
    layouts = [model.layout_of_share(number) for number in range(len(model.parts))]
    updates, initial = [advance.update(layout) for layout in layouts], dict(_enumerate_as_keys(model.initial))
    model.initial.clear()
    start, _, own = node.restore({}, {"shares": initial, "optimizer": {}})
    del initial
    shares = [leaf(branch(own, "shares"), str(number)) for number in range(len(layouts))]
    states = [branch(branch(own, "optimizer"), str(number)) for number in range(len(layouts))]
    del own

    async def step_shard(step: int, number: int, gradient: Tensor) -> None:
        """Step the optimizer on this worker's shard of one part."""
        shares[number], states[number] = await advance(updates[number], shares[number], gradient, states[number], step)

    whole = WholeBatch(node, training, exchange, batch)
    for step in range(start, steps):
        samples = await whole.join(shares[0], training.batch(node.rank, step, batch), training.weights)
        samples = training.with_normalizers(samples)
        context, gradients = StepContext(step, node.rank, node.size, training.rand), dict[int, Tensor]()

        async def collect(number: int, gradient: Tensor, into: dict[int, Tensor] = gradients) -> None:
            """Store a part's gradient shard, so that all can be clipped together before the step."""
            into[number] = gradient

        use: Callable[..., Any] = partial(step_shard, step) if advance.clip_norm is None else collect
        loss = await model.gradient(shares, samples, exchange, context, use)
        if gradients:
            ordered = await advance.clip([gradients[number] for number in range(len(layouts))], updates)
            for number, gradient in enumerate(ordered):
                await step_shard(step, number, gradient)
        del gradients
        measures = await model.evaluate(shares) if node.evaluates(step + 1) or step + 1 == steps else {}
        kept: Tree = {"shares": dict(_enumerate_as_keys(shares)), "optimizer": dict(_enumerate_as_keys(states))}
        node.commit(step + 1, whole.scale_loss(loss, samples), {}, kept, measures)
        del kept
    states.clear()  # before whole parts take its place
    return await model.gather_whole_parts(shares)


def _enumerate_as_keys(values: Sequence[Any]) -> Any:
    """Return (index as a string, value) pairs, for storing a sequence in a state tree."""
    return ((str(number), value) for number, value in enumerate(values))
