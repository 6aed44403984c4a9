"""Claims on parameter servers, collectives and sparsification. Only GaussianK's speed depends on the machine."""

from __future__ import annotations

import math
import time
from functools import cache
from statistics import mean

from benchmarks.claims.claim import FASTER, Outcome, claim
from benchmarks.claims.measuring import cost_to_target, read_stored, seeds, simulate
from benchmarks.slow_links import selection
from quorate.tasks.digits import digits


@cache
def _seconds_to_loss(variant: str, cluster: str | None, quick: bool) -> float:
    """Return a parameter server's mean simulated time to a test loss. Without a cluster, delays are random."""
    target = 0.7 if quick else 0.35
    recipe = f"papers/ssp_2013_{variant}"
    return mean(
        cost_to_target(recipe, "clock_seconds", lambda line: line["test_loss"] <= target, seed=seed, cluster=cluster)
        for seed in seeds(quick)
    )


def _speed_up_over_synchronous(variant: str, cluster: str | None, quick: bool) -> float:
    baseline = _seconds_to_loss("synchronous", cluster, quick)
    assert math.isfinite(baseline), "the synchronous run must reach the target"
    return baseline / _seconds_to_loss(variant, cluster, quick)


def _speed_up_of_steps(recipe: str, baseline: str, quick: bool) -> float:
    """Return the ratio of the simulated times of two recipes that compute the same model."""
    steps = 5 if quick else 50
    return float(simulate(baseline, steps=steps)["clock_seconds"] / simulate(recipe, steps=steps)["clock_seconds"])


@claim("Asynchronous SGD (Dean 2012)", "faster with a straggler", "papers/ssp_2013_*")
def asynchrony(quick: bool) -> Outcome:
    """The target loss is reached faster than synchronously, if one of eight workers is five times as slow."""
    speed_up = _speed_up_over_synchronous("asynchronous", "one_slow", quick)
    return Outcome(f"{speed_up:.1f}x if one worker is 5x slower", speed_up >= FASTER)


@claim("Bounded staleness (Ho 2013)", "faster with stragglers", "papers/ssp_2013_*")
def staleness(quick: bool) -> Outcome:
    """The target loss is reached faster than synchronously, with random delays and with an always slow worker."""
    passing = _speed_up_over_synchronous("bounded", None, quick)
    lasting = _speed_up_over_synchronous("bounded", "one_slow", quick)
    condition = "" if lasting >= FASTER else "if delays pass"
    return Outcome(f"random delays {passing:.1f}x; always slow worker {lasting:.1f}x", passing >= FASTER, condition)


@claim("Second parameter server (Li 2014)", "faster than one", "papers/servers_2014_*")
def second_server(quick: bool) -> Outcome:
    """Steps are faster than with one server."""
    speed_up = _speed_up_of_steps("papers/servers_2014_two", "papers/servers_2014_one", quick)
    return Outcome(f"{speed_up:.1f}x at 200 Mbit/s", speed_up >= FASTER)


@claim("Ring all-reduce (Patarasuk 2009)", "each worker sends 2(n-1)/n gradients", "papers/allreduce_2005_*")
def ring(quick: bool) -> Outcome:
    """The bytes of a step are within 1 % of the formula."""
    size = 16 if quick else 64
    worker = simulate("papers/allreduce_2005_ring", simulate=size, steps=1)["costs"]["worker"]
    sent = worker["sent_bytes"] / worker["parameter_bytes"]
    return Outcome(f"{sent:.2f} for {size} workers", math.isclose(sent, 2 * (size - 1) / size, rel_tol=0.01))


@claim("Tree all-reduce (Thakur 2005)", "takes 2 log2(n) latencies", "papers/allreduce_2005_*")
def tree(quick: bool) -> Outcome:
    """With a latency that dwarfs all other times, the time of a step is within 1 % of the formula."""
    size = 16 if quick else 64
    cluster = {"latency": "0.5 s"}  # to the switch, so a message takes one second
    latencies = simulate("papers/allreduce_2005_tree", simulate=size, steps=1, cluster=cluster)["clock_seconds"]
    return Outcome(f"{latencies:.1f} for {size} workers", math.isclose(latencies, 2 * math.log2(size), rel_tol=0.01))


@claim("DeDLOC (Diskin 2021)", "faster averaging on unequal links", "papers/dedloc_2021_*")
def dedloc(quick: bool) -> Outcome:
    """Steps are faster than with a ring."""
    speed_up = _speed_up_of_steps("papers/dedloc_2021_balanced", "papers/dedloc_2021_ring", quick)
    return Outcome(f"{speed_up:.1f}x over a ring", speed_up >= FASTER)


@claim("GaussianK (Shi 2019)", "selects faster than top-k", "slow_links.selection")
def gaussiank_speed(quick: bool) -> Outcome:
    """Selection is faster than `torch.topk` at each size."""
    speed_ups = {}
    for size in selection.SIZES[:2] if quick else selection.SIZES:
        if quick:
            seconds = selection.timed(selection.numbers("normal", size, digits()), 3, time.process_time)
            speed_ups[size] = min(seconds["torch.topk"]) / min(seconds["gaussian_k"])
        else:
            name = f"gaussian_k, {size} entries, times as fast as torch.topk, least of all kinds"
            speed_ups[size] = read_stored("selection")[name]["value"]
    largest = max(speed_ups)
    too_small = [size for size, speed_up in speed_ups.items() if speed_up < FASTER]
    condition = f"above {max(too_small):,} entries" if too_small else ""
    return Outcome(f"{speed_ups[largest]:.0f}x for {largest:,} entries", largest not in too_small, condition)


def gaussiank_points_lost() -> float:
    """Return the points of accuracy that GaussianK loses on digits."""
    codecs = [{"name": "error_feedback", "warm_up": 40}, {"name": "gaussian_k", "ratio": 0.01}]
    sparse = simulate("compressed/top_k", codec=codecs)
    dense = simulate("compressed/top_k", codec=[{"name": "identity"}])
    return float(100 * (dense["accuracy"] - sparse["accuracy"]))


@claim("GaussianK's accuracy", "close to uncompressed training", "accuracy.accuracy")
def gaussiank_accuracy(quick: bool) -> Outcome:
    """At most 0.5 points are lost, the target of all codecs. The quick form sends 1 % of the entries, not 0.1 %."""
    if quick:
        lost = gaussiank_points_lost()
        return Outcome(f"digits: {lost:.2f} points lost", lost <= 0.5)
    change = read_stored("accuracy")["cifar10: gaussian_k over dense, points of accuracy"]
    text = f"short CIFAR-10 runs lose {-max(change['seeds']):.2f} to {-min(change['seeds']):.2f} points"
    return Outcome(text, change["value"] >= -0.5)


CLAIMS = (asynchrony, staleness, second_server, ring, tree, dedloc, gaussiank_speed, gaussiank_accuracy)
