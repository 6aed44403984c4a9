"""Auto-tuning of the codecs of an `Overlap` while the model trains.

The link and each candidate's encoding are measured before the first step, the backward pass in the first steps. The
plans that are predicted to be the fastest are then tried in turn, and the least lossy of the fastest is kept.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Sequence
from dataclasses import replace

import torch

from quorate.core import units
from quorate.core.errors import QuorateError
from quorate.core.prng import Rand
from quorate.engines.processes.link_benchmark import gather_numbers, measure_link
from quorate.exchange import bucket_schedule
from quorate.exchange.bucket_schedule import BucketPlan, StepProfile
from quorate.exchange.codec_candidates import LADDER, build_candidate, measure_codec_cost
from quorate.exchange.codec_choice import CodecCost, LinkModel
from quorate.exchange.collectives.backend import backend
from quorate.exchange.collectives.direct import direct
from quorate.exchange.exchange import Exchange
from quorate.loops.ddp.overlap import Bucket, Overlap

_PLANS = 4  # tried at most
_TRIED_UP_TO = 3.0  # a plan is tried if its predicted time is at most so many times that of the fastest


class Tuning:
    """Chooses a codec for each bucket of an `Overlap`, picking the least lossy plan that is nearly the fastest.

    `step()` must follow every `optimizer.step()`, on all workers. It takes next to no time, and has no effect once the
    choice is made, after about `warm_up + 4 * trial` steps. While plans are tried, a bucket that changes to a codec
    without a residual loses its residual.

    Args:
        overlap: the `Overlap` to tune; its aggregator and its buckets are kept.
        candidates: codecs, from the least to the most lossy; see `quorate.exchange.codec_candidates`.
        fraction: tolerated fraction by which a step may take longer than with the fastest plan, or than its
            computation.
        warm_up: steps that measure the backward pass, the first of which does not count.
        trial: steps for each plan, in two halves between which the others are tried; two of them do not count.
        link: latency and bandwidth; measured if not given.

    Raises:
        QuorateError: if there is no such candidate; PeerError if a worker does not take part.

    Example:
        >>> # in a script that `torchrun --nproc-per-node 2` starts
        >>> model = nn.Linear(1, 1)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> with quorate.group() as node:
        ...     tuning = quorate.Tuning(quorate.Overlap(model, node), ["identity", "fp16"])
        ...     for step in range(60):
        ...         optimizer.zero_grad()
        ...         (model(torch.ones(1)) - 3).square().backward()
        ...         optimizer.step()
        ...         tuning.step()
        >>> round(model(torch.ones(1)).item(), 2)
        3.0
    """

    def __init__(
        self,
        overlap: Overlap,
        candidates: Sequence[str] = LADDER,
        *,
        fraction: float = 0.05,
        warm_up: int = 4,
        trial: int = 12,
        link: LinkModel | None = None,
    ) -> None:
        """Measure the link and the candidate codecs' costs, and apply an initial choice of codec per bucket."""
        self._overlap, self._fraction = overlap, fraction
        self._warm_up, self._trial = max(2, warm_up), max(6, trial) // 2
        self.candidates = tuple(candidates)
        self.link = measure_link(overlap.node) if link is None else link
        self._base = [bucket.exchange for bucket in overlap.buckets]
        self._costs = tuple(self._measure_costs(bucket) for bucket in overlap.buckets)
        self._steps = 0
        self._passes: list[tuple[tuple[float, ...], float, float]] = []  # seconds of ready buckets, backward, the rest
        self._plans: list[BucketPlan] = []
        self._times: list[list[float]] = []  # by plan: seconds of its steps
        self._medians: list[float] = []
        self.plan: BucketPlan = ()
        """For each bucket, the index of its current candidate."""
        self.settled = False
        """Whether the choice is made."""
        without_backward = StepProfile((0.0,) * len(self._costs), 0.0, 0.0, self._costs)
        self._apply_plan(self._broadcast([bucket_schedule.plan(without_backward, self.link, fraction)])[0])
        self._began = time.perf_counter()

    def step(self) -> None:
        """Record a step; all workers change their codecs between the same steps."""
        if self.settled:
            return
        now = time.perf_counter()
        self._steps += 1
        if self._plans:
            self._record_trial(now - self._began)
        else:
            self._record_warm_up(now - self._began)
        self._began = time.perf_counter()

    def _measure_costs(self, bucket: Bucket) -> tuple[CodecCost | None, ...]:
        """Measure each candidate codec's cost for a bucket; None for codecs that can't encode it."""
        node, costs = self._overlap.node, list[CodecCost | None]()
        drawn = torch.randn(len(bucket.flat), generator=Rand(0).fold("tuning").generator(), device="cpu").to(
            bucket.flat
        )
        for name in self.candidates:
            codec = build_candidate(name)
            try:
                exchange = replace(bucket.exchange, codec=codec, collective=backend).laid_out(bucket.layout)
                cost = measure_codec_cost(exchange.codec, drawn, node.size, summed=exchange.uses_all_reduce)
                costs.append(cost if cost.travel(self.link)[0] < float("inf") else None)
            except QuorateError:
                costs.append(None)
        return tuple(costs)

    def _record_warm_up(self, seconds: float) -> None:
        """Record the times of a backward pass; after the last step of the warm-up, choose the plans to try."""
        last = self._overlap.seconds
        if self._steps > 1:
            self._passes.append((last.ready, last.backward, seconds - last.backward - last.waited))
        if self._steps < self._warm_up:
            return
        backward = statistics.median(each for _, each, _ in self._passes)
        rest = statistics.median(each for _, _, each in self._passes)
        ready = [statistics.median(each[bucket] for each, _, _ in self._passes) for bucket in range(len(self._costs))]
        encoding = 0.0
        for bucket, index in enumerate(self.plan):  # the measured times include the encoding of the buckets before
            cost = self._costs[bucket][index]
            ready[bucket] = max(0.0, ready[bucket] - encoding)
            encoding += cost.encode if cost is not None else 0.0
        measured = StepProfile(tuple(ready), max(backward - encoding, ready[-1]), max(rest, 0.0), self._costs)
        self._plans = self._broadcast(self._select_trial_plans(measured))
        self._times = [[] for _ in self._plans]
        self._steps = 0
        self._apply_plan(self._plans[0])

    def _select_trial_plans(self, measured: StepProfile) -> list[BucketPlan]:
        """Return the plans to try: the scheduled one, the least lossy one, and others that may be as fast."""
        scheduled = bucket_schedule.plan(measured, self.link, self._fraction)
        uniform = bucket_schedule.uniform(measured)
        predicted = {each: measured.step(each, self.link) for each in [scheduled, *uniform]}
        limit = _TRIED_UP_TO * min(predicted.values())
        others = [uniform[0], *sorted(uniform[1:], key=predicted.__getitem__)]
        return [scheduled, *(each for each in others if each != scheduled and predicted[each] <= limit)][:_PLANS]

    def _record_trial(self, seconds: float) -> None:
        """Record a step's time; change to the next plan, and choose one when each has been tried twice."""
        trial, step = divmod(self._steps - 1, self._trial)
        if step:  # the first step after a change does not count
            self._times[trial % len(self._plans)].append(seconds)
        trials = self._steps // self._trial
        if self._steps % self._trial:
            return
        if trials < 2 * len(self._plans):
            self._apply_plan(self._plans[trials % len(self._plans)])
            return
        self._medians = [statistics.median(each) for each in self._times]
        limit = (1 + self._fraction) * min(self._medians)
        fast = [plan for plan, median in zip(self._plans, self._medians, strict=True) if median <= limit]
        without_backward = StepProfile((0.0,) * len(self._costs), 0.0, 0.0, self._costs)
        best = min(fast, key=lambda plan: bucket_schedule.lossiness(plan, without_backward))
        self._apply_plan(self._broadcast([best])[0])
        self.settled = True

    def _broadcast(self, plans: Sequence[BucketPlan]) -> list[BucketPlan]:
        """Return rank 0's plans on all workers."""
        numbers = torch.full((_PLANS, len(self._costs)), -1, device="cpu")
        for row, plan in zip(numbers, plans, strict=False):
            row.copy_(torch.tensor(plan, device="cpu"))
        received = gather_numbers(self._overlap.node, numbers)[0]
        return [tuple(row) for row in received.tolist() if row[0] >= 0]

    def _apply_plan(self, plan: BucketPlan) -> None:
        """Switch each bucket to the codec that the plan assigns to it."""
        for bucket, index in enumerate(plan):
            if not self.plan or self.plan[bucket] != index:
                self._overlap.use(bucket, self._build_exchange(bucket, index))
        self.plan = plan

    def _build_exchange(self, bucket: int, index: int) -> Exchange:
        """Build a bucket's exchange with the candidate codec at `index`, and the faster collective for it."""
        cost = self._costs[bucket][index]
        assert cost is not None
        collective = direct if cost.travel(self.link)[1] == "direct" else backend
        return replace(self._base[bucket], codec=build_candidate(self.candidates[index]), collective=collective)

    def __str__(self) -> str:
        """Return the measured link, and the time of a step with each plan on this worker."""
        link = self.link
        lines = [
            f"link: {units.size(link.rate)}/s; latency of an all-reduce: {units.seconds(link.all_reduce)},"
            f" of an all-gather: {units.seconds(link.all_gather)}"
        ]
        for plan, median in zip(self._plans, self._medians, strict=False):
            lines.append(
                f"{self._describe_plan(plan)}: {units.seconds(median)} per step{', chosen' * (plan == self.plan)}"
            )
        return "\n".join(lines if self._medians else [*lines, f"{self._describe_plan(self.plan)}, not settled yet"])

    def _describe_plan(self, plan: BucketPlan) -> str:
        """Return a plan's codec names, one per bucket, or a single name if all are the same."""
        names = [self.candidates[index] for index in plan]
        return names[0] if len(set(names)) == 1 else ", ".join(names)
