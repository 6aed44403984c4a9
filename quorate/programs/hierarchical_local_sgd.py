"""Hierarchical local SGD: workers average often within their site, and seldom with all other sites.

Each stage has a period and a codec of its own, since links within a site are fast, and those between sites slow. With
an outer optimizer other than `sgd`, the second stage is that of DiLoCo.

Between sites, the k-th workers of all sites average the k-th part of the parameters. So each byte of an update crosses
the slow link once, and all machines send at once.

Sources: Lin, Stich, Patel and Jaggi, "Don't use large mini-batches, use local SGD", ICLR 2020, whose appendix has
hierarchical local SGD; Douillard et al., "DiLoCo: distributed low-communication training of language models", arXiv
2311.08105, 2023, algorithm 1, for the outer optimizer.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.group_node import format_ranks
from quorate.core.node import Node
from quorate.core.precision import widen
from quorate.core.prng import StepContext
from quorate.core.sites import ALONE, Sites
from quorate.core.trees import Tree, branch, leaf
from quorate.exchange.aggregators.common.properties import is_mean
from quorate.exchange.codecs import Codec
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange, Weights
from quorate.programs import Plan, with_ending, with_plan
from quorate.programs.common.deltas import is_lossless
from quorate.programs.common.outer_step import OuterStep
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.outer_optimizers import OuterOptimizer
from quorate.training.outer_optimizers.sgd import Sgd
from quorate.training.sync_periods import Period, stateful
from quorate.training.training import Training

AVERAGE, UNCOMPRESSED = Sgd(), Identity()


def _plan(size: int, *, exchange: Exchange, period: Period, site_period: Period, sites: Sites, **_: object) -> Plan:
    """Require fixed periods and plain averaging; return a fixed-size `Plan` that lists the sites."""
    if stateful(period).needs or stateful(site_period).needs:
        raise RecipeError(
            "`hierarchical_local_sgd` needs fixed periods, not adaptive ones", '[period]\nname = "every"\ntau = 32'
        )
    if not is_mean(exchange.aggregator) or exchange.adversary is not None:
        what = "an attack" if exchange.adversary is not None else "a robust aggregator"
        raise RecipeError(
            f"`hierarchical_local_sgd` averages within sites first, which hides single updates from {what}",
            'name = "local_sgd" in [program]',
        )
    groups = sites.group_ranks(size)
    shown = "; ".join(f"workers {format_ranks(site)}" if len(site) > 1 else f"worker {site[0]}" for site in groups[:8])
    more = f"; and {len(groups) - 8} more" if len(groups) > 8 else ""
    idle: dict[str, str] = {}
    if len(groups) == 1:
        idle |= dict.fromkeys(("codec", "collective", "sparse_collective"), "there is only one site")
    if len(groups) == size:
        idle |= dict.fromkeys(("site_codec", "site_period"), "each site has only one worker")
    return Plan(
        trainers=size,
        fixed_size=True,
        summary=(("sites", f"{len(groups)}: {shown}{more}"),),
        sends_gradients=False,
        replaceable=False,
        idle_settings=idle,
    )


async def _average(
    node: Node,
    training: Training,
    exchange: Exchange,
    step: int,
    shared: Tree,
    own: Tree,
    *,
    site_codec: Codec,
    sites: Sites,
) -> Tensor:
    """Return the outer parameters (d,), with the local steps since the last average of all sites averaged."""
    stages = _Stages.connect(node, training, exchange, site_codec, sites)
    own = await stages.average_within_site(own, step - 1)
    gradient, _ = await stages.average_between_sites(leaf(shared, "outer"), own, step - 1)
    return leaf(shared, "outer") - gradient


@with_plan(_plan)
@with_ending(_average)
async def hierarchical_local_sgd(
    node: Node,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    outer_optimizer: OuterOptimizer = AVERAGE,
    site_period: Period,
    site_codec: Codec = UNCOMPRESSED,
    period: Period,
    sites: Sites = ALONE,
    steps: int,
    batch: int | Literal["full"] = 32,
    learning_rate: LearningRate = constant,
) -> Tensor:
    """Train for a number of local steps; the optimizer's state stays local.

    After the last step, all workers average. Steps of an incomplete period do so without the outer optimizer.

    Args:
        outer_optimizer: the optimizer that applies the mean change of all sites.
        site_period: after which steps the workers of a site average; a fixed period.
        site_codec: the codec for exchanges within a site; [[codec]] is for the exchange between sites.
        period: after which steps all sites average; a fixed period.
        sites: which workers have fast links between them.
        steps: number of gradients that each worker computes, at least 1.
        batch: samples per worker and step; "full": all samples of the worker.
        learning_rate: factor of the optimizer's learning rate.

    Returns:
        The outer parameters (d,), bitwise equal on all workers.
    """
    update, initial = optimizer.update(training.layout), training.initial()
    stages = _Stages.connect(node, training, exchange, site_codec, sites)
    often, seldom = stateful(site_period), stateful(period)
    start, shared, own = node.restore(
        {"outer": initial, "outer_optimizer": {}}, {"parameters": initial, "optimizer": {}, **stages.init(initial)}
    )
    outer, outer_state, buffers = leaf(shared, "outer"), branch(shared, "outer_optimizer"), training.layout.buffers
    for step in range(start, steps):
        samples, factor = training.batch(node.rank, step, batch), learning_rate(step, node.size)
        loss, gradient = await node.compute(training.gradient, leaf(own, "parameters"), samples, samples=samples.size)
        parameters, state = await node.compute(
            update.at(step), leaf(own, "parameters"), gradient, branch(own, "optimizer"), factor, donate=True
        )
        own = {**own, "parameters": parameters, "optimizer": state}
        is_due, is_last = seldom.due({}, step + 1), step + 1 == steps
        if is_due or is_last or often.due({}, step + 1):
            own = await stages.average_within_site(own, step)
        if is_due or is_last:
            change, own = await stages.average_between_sites(outer, own, step)
            apply = OuterStep(outer_optimizer if is_due else AVERAGE, 0, len(outer), buffers)
            outer, after = await node.compute(apply, outer, change, outer_state if is_due else {}, donate=True)
            outer_state = after if is_due else outer_state
            own = {**own, "parameters": outer.clone()} | ({"average": outer.clone()} if "average" in own else {})
        node.commit(step + 1, loss, {"outer": outer, "outer_optimizer": outer_state}, own)
    return outer


@dataclass(frozen=True)
class _Stages:
    """A worker's two averaging stages: within its site, and between sites.

    Args:
        site: the node of the workers in this worker's site.
        counterparts: the node of the workers, one per site, that average the same slice of the parameters; None if this
            worker has no slice.
        parts: the slice of the parameters that each worker of a site averages with its counterparts.
        inner: the exchange within a site.
        outer: the exchange between counterparts.
    """

    training: Training
    site: Node
    counterparts: Node | None
    parts: tuple[slice, ...]
    inner: Exchange
    outer: Exchange
    site_weights: Weights
    weights: Weights

    @classmethod
    def connect(cls, node: Node, training: Training, exchange: Exchange, site_codec: Codec, sites: Sites) -> _Stages:
        """Connect this worker's site and counterpart groups, and build both stages."""
        groups, d = sites.group_ranks(node.size), training.layout.numel
        own = next(site for site in groups if node.rank in site)
        place, count = own.index(node.rank), min(map(len, groups))
        parts = tuple(slice(d * part // count, d * (part + 1) // count) for part in range(count))
        shares = training.weights or [1 / node.size] * node.size
        totals = [sum(shares[rank] for rank in site) for site in groups]
        within, between = [shares[rank] / sum(shares[each] for each in own) for rank in own], totals
        mine = parts[place] if place < count else parts[0]
        return cls(
            training,
            node.among(own),
            node.among([site[place] for site in groups]) if place < count else None,
            parts,
            Exchange(site_codec, on_coding=exchange.on_coding).laid_out(training.layout),
            exchange.laid_out(training.layout.between(mine.start, mine.stop)),
            None if training.weights is None else within,
            None if training.weights is None and len(set(map(len, groups))) == 1 else between,
        )

    def init(self, parameters: Tensor) -> dict[str, Tensor | Tree]:
        """Return this worker's initial state for both exchanges.

        With a lossy site codec, the state also holds the site's last `average`.
        """
        codecs: dict[str, Tensor | Tree] = {
            "within": self.inner.init(parameters),
            "between": {} if self.counterparts is None else self.outer.init(parameters[self._part]),
        }
        return {
            "exchange": codecs,
            **({} if is_lossless(self.inner.codec, len(parameters)) else {"average": parameters}),
        }

    @property
    def _part(self) -> slice:
        """The slice of the parameters that this worker averages between sites."""
        return self.parts[self.site.rank]

    def _context(self, node: Node, step: int, *purpose: str | int) -> StepContext:
        """Return the `StepContext` of an exchange on `node`, with a random stream specific to `purpose`."""
        return StepContext(step, node.rank, node.size, self.training.rand.fold(*purpose))

    async def average_within_site(self, own: Tree, step: int) -> Tree:
        """Average the parameters (d,) over this worker's site, and return the worker's updated state."""
        if self.site.size == 1:
            return own
        parameters, codecs = leaf(own, "parameters"), branch(own, "exchange")
        last, context = own.get("average"), self._context(self.site, step, "site")
        change = widen(parameters, copy=True) if last is None else parameters - leaf(own, "average")
        change, state = await self.inner(self.site, change, branch(codecs, "within"), context, self.site_weights)
        own = {**own, "exchange": {**codecs, "within": state}}
        if last is None:
            return {**own, "parameters": change.to(parameters)}
        average = leaf(own, "average") + change
        return {**own, "parameters": average.clone(), "average": average}

    async def average_between_sites(self, outer: Tensor, own: Tree, step: int) -> tuple[Tensor, Tree]:
        """Return the outer gradient (d,) and the worker's state.

        The outer gradient is the outer parameters minus the mean of all sites.

        Args:
            own: this worker's state, whose `parameters` have already been averaged within the site.
        """
        change, codecs = outer - leaf(own, "parameters"), branch(own, "exchange")
        gathered = change.new_zeros(max(part.stop - part.start for part in self.parts))  # all must send equally much
        if self.counterparts is not None:
            context, mine = self._context(self.counterparts, step, "part", self.site.rank), change[self._part].clone()
            if self.counterparts.size > 1:
                state = branch(codecs, "between")
                mine, state = await self.outer(self.counterparts, mine, state, context, self.weights)
                own = {**own, "exchange": {**codecs, "between": state}}
            if self.site.size == 1:
                return mine, own
            gathered[: len(mine)] = mine
        messages = await self.site.all_gather((gathered,))
        pieces = zip(self.parts, messages, strict=False)  # a larger site than others has workers without a part
        return torch.cat([piece[: part.stop - part.start] for part, (piece,) in pieces]), own
