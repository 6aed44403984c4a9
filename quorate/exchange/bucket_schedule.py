"""The codec of each gradient bucket, chosen so that messages overlap with the backward pass.

Buckets become ready one after another and share one link, on which their messages queue; encoding lengthens the
backward pass itself. Greedy search: starting with the least lossy candidate for all buckets, change the bucket that
saves the most time, until nothing saves time; then make buckets less lossy again as far as no time is lost.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from quorate.exchange.codec_choice import CodecCost, LinkModel

BucketPlan = tuple[int, ...]
"""For each bucket, the index of its codec among the candidates, which are ordered from least to most lossy."""


@dataclass(frozen=True)
class StepProfile:
    """The measured times of one worker's training step, without communication.

    Args:
        ready: seconds within the backward pass after which each bucket is complete, in their order.
        backward: seconds of the backward pass.
        rest: seconds of the rest of the step.
        costs: the cost of the messages, by bucket and candidate codec; None if the candidate can't be used.
    """

    ready: tuple[float, ...]
    backward: float
    rest: float
    costs: tuple[tuple[CodecCost | None, ...], ...]

    def step(self, plan: BucketPlan, link: LinkModel) -> float:
        """Predict the seconds of a whole step with a plan's codecs on a link; inf if a codec can't be used."""
        late, queue = 0.0, list[tuple[float, int, int]]()
        chosen = [costs[place] for costs, place in zip(self.costs, plan, strict=True)]
        if None in chosen:
            return float("inf")
        costs = [cost for cost in chosen if cost is not None]
        for bucket, (ready, cost) in enumerate(zip(self.ready, costs, strict=True)):
            late += cost.encode
            queue.append((ready + late, bucket, 0))
        heapq.heapify(queue)
        free, end = 0.0, self.backward + late
        while queue:
            begins, bucket, collective = heapq.heappop(queue)
            cost = costs[bucket]
            _, way = cost.travel(link)
            free = max(free, begins) + link.busy_seconds(cost.sizes[collective], way)
            arrived = free + (link.all_reduce if way == "backend" else link.all_gather)
            if collective + 1 < len(cost.sizes):
                heapq.heappush(queue, (arrived, bucket, collective + 1))
            end = max(end, arrived)
        return self.rest + end + sum(cost.decode for cost in costs)

    @property
    def compute(self) -> float:
        """The seconds of a step without communication."""
        return self.rest + self.backward


def plan(profile: StepProfile, link: LinkModel, fraction: float = 0.05) -> BucketPlan:
    """Choose a codec for each bucket, as lossless as the time budget allows.

    A step may take at most `fraction` longer than computation alone, or than with the fastest plan found.

    Returns:
        The plan. No plan with a single codec for all buckets is faster by more than that fraction.
    """
    starts, seconds = uniform(profile), _make_step_timer(profile, link)
    plans = [_speed_up_plan(start, profile, link, fraction) for start in {starts[0], min(starts, key=seconds)}]
    fastest = min(plans, key=seconds)
    allowed = (1 + fraction) * max(profile.compute, profile.step(fastest, link))
    return _relax_plan(fastest, profile, link, allowed)


def uniform(profile: StepProfile) -> list[BucketPlan]:
    """Return the plans that use one codec for all buckets, from least to most lossy."""
    return [(place,) * len(profile.ready) for place in range(len(profile.costs[0]))]


def lossiness(plan: BucketPlan, profile: StepProfile) -> float:
    """Score how lossy a plan is: the mean index of its candidate codecs, weighted by bucket size."""
    weights = [max(cost.bytes for cost in costs if cost is not None) for costs in profile.costs]
    return sum(place * weight for place, weight in zip(plan, weights, strict=True)) / (sum(weights) or 1.0)


def _make_step_timer(profile: StepProfile, link: LinkModel) -> Callable[[BucketPlan], float]:
    """Return a function that predicts the seconds of a step for a plan."""
    return lambda plan: profile.step(plan, link)


def _neighbouring_plans(plan: BucketPlan, profile: StepProfile, lossier: bool) -> Iterator[BucketPlan]:
    """Yield the plans in which one bucket has a lossier codec, or a less lossy one; the least lossy come first."""
    for bucket, place in enumerate(plan):
        others = range(place + 1, len(profile.costs[bucket])) if lossier else range(place)
        for other in others:
            yield (*plan[:bucket], other, *plan[bucket + 1 :])


def _speed_up_plan(plan: BucketPlan, profile: StepProfile, link: LinkModel, fraction: float) -> BucketPlan:
    """Greedily make buckets lossier until a step is within `fraction` of the compute time, or no change helps."""
    taken = profile.step(plan, link)
    while taken > (1 + fraction) * profile.compute:
        best = min(_neighbouring_plans(plan, profile, True), key=_make_step_timer(profile, link), default=plan)
        if profile.step(best, link) >= taken:
            break
        plan, taken = best, profile.step(best, link)
    return plan


def _relax_plan(plan: BucketPlan, profile: StepProfile, link: LinkModel, allowed: float) -> BucketPlan:
    """Make buckets less lossy as long as a step takes no more than the allowed seconds."""
    while True:
        better = [each for each in _neighbouring_plans(plan, profile, False) if profile.step(each, link) <= allowed]
        if not better:
            return plan
        plan = min(better, key=lambda each: lossiness(each, profile))
