"""Claims on parameter servers, collectives and sparsification. Only GaussianK's speed depends on the machine."""

from __future__ import annotations

import math
import time
from functools import cache
from statistics import mean

from benchmarks.accuracy.accuracy import describe_median
from benchmarks.claims.claim import FASTER, Evidence, Outcome, claim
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


@claim(
    "Asynchronous SGD (Dean 2012)",
    "reaches a loss sooner despite a straggler",
    "papers/ssp_2013_*",
    "The training with stale gradients is real, but the size of the speed-up follows from that delay.",
)
def asynchrony(quick: bool) -> Outcome:
    """The target loss is reached faster than synchronously, if one of eight workers is five times as slow."""
    speed_up = _speed_up_over_synchronous("asynchronous", "one_slow", quick)
    figures = {"simulated speed-up, one worker 5 times as slow": f"{speed_up:.1f}x"}
    return Outcome(figures, speed_up >= FASTER, "on the simulator, with a delay that we chose")


@claim(
    "Bounded staleness (Ho 2013)",
    "reaches a loss sooner despite stragglers",
    "papers/ssp_2013_*",
    "The size of the speed-up follows from the delays that we chose.",
)
def staleness(quick: bool) -> Outcome:
    """The target loss is reached faster than synchronously, with random delays and with an always slow worker."""
    passing = _speed_up_over_synchronous("bounded", None, quick)
    lasting = _speed_up_over_synchronous("bounded", "one_slow", quick)
    condition = "on the simulator"
    if lasting < FASTER:
        condition += ", if delays are temporary"
    figures = {
        "simulated speed-up, random delays": f"{passing:.1f}x",
        "simulated speed-up, one worker always slow": f"{lasting:.1f}x",
    }
    return Outcome(figures, passing >= FASTER, condition)


@claim(
    "Second parameter server (Li 2014)",
    "faster than one",
    "papers/servers_2014_*",
    "Both runs compute the same model, so the figure follows from the simulator's cost model, on links that we"
    " chose to be the bottleneck.",
    Evidence.INSUFFICIENT,
)
def second_server(quick: bool) -> Outcome:
    """Steps are faster than with one server."""
    speed_up = _speed_up_of_steps("papers/servers_2014_two", "papers/servers_2014_one", quick)
    return Outcome({"simulated speed-up at 200 Mbit/s": f"{speed_up:.1f}x"}, speed_up >= FASTER)


@claim(
    "Ring all-reduce (Patarasuk 2009)",
    "each worker sends 2(n-1)/n gradients",
    "papers/allreduce_2005_*",
    "The formula follows from the algorithm. The simulator counts the bytes that our implementation sends.",
    Evidence.CHECK,
)
def ring(quick: bool) -> Outcome:
    """The bytes of a step are within 1 % of the formula."""
    size = 16 if quick else 64
    worker = simulate("papers/allreduce_2005_ring", simulate=size, steps=1)["costs"]["worker"]
    sent = worker["sent_bytes"] / worker["parameter_bytes"]
    return Outcome(
        {f"gradients sent by each of {size} workers": f"{sent:.2f}"},
        math.isclose(sent, 2 * (size - 1) / size, rel_tol=0.01),
    )


@claim(
    "Tree all-reduce (Thakur 2005)",
    "takes 2 log2(n) latencies",
    "papers/allreduce_2005_*",
    "The formula follows from the algorithm. The simulator's clock counts the consecutive messages of our"
    " implementation.",
    Evidence.CHECK,
)
def tree(quick: bool) -> Outcome:
    """With a latency that dwarfs all other times, the time of a step is within 1 % of the formula."""
    size = 16 if quick else 64
    cluster = {"latency": "0.5 s"}  # to the switch, so a message takes one second
    latencies = simulate("papers/allreduce_2005_tree", simulate=size, steps=1, cluster=cluster)["clock_seconds"]
    figures = {f"latencies with {size} workers": f"{latencies:.1f}"}
    return Outcome(figures, math.isclose(latencies, 2 * math.log2(size), rel_tol=0.01))


@claim(
    "DeDLOC (Diskin 2021)",
    "faster averaging on unequal links",
    "papers/dedloc_2021_*",
    "Both runs compute the same model, so the figure follows from the simulator's cost model, on unequal links that"
    " we chose.",
    Evidence.INSUFFICIENT,
)
def dedloc(quick: bool) -> Outcome:
    """Steps are faster than with a ring."""
    speed_up = _speed_up_of_steps("papers/dedloc_2021_balanced", "papers/dedloc_2021_ring", quick)
    return Outcome({"simulated speed-up over a ring": f"{speed_up:.1f}x"}, speed_up >= FASTER)


@claim(
    "GaussianK (Shi 2019)",
    "selects faster than exact top-k",
    "slow_links.selection",
    "The speed-up over `torch.topk` belongs to Quorate's selection routine, which our exact `top_k` shares, and"
    " `top_k` is no slower. The paper's way of selecting was not timed, and neither was a GPU.",
    Evidence.INSUFFICIENT,
)
def gaussiank_speed(quick: bool) -> Outcome:
    """Selection is faster than that of our exact `top_k`, for the largest size."""
    codecs = ("gaussian_k", "top_k")
    if quick:
        size = selection.SIZES[1]
        seconds = selection.timed(selection.numbers("normal", size, digits()), 3, time.process_time)
        speed_ups = {codec: min(seconds["torch.topk"]) / min(seconds[codec]) for codec in codecs}
    else:
        size = max(selection.SIZES)
        stored = read_stored("selection")
        name = f"{size} entries, times as fast as torch.topk, least of all kinds"
        speed_ups = {codec: stored[f"{codec}, {name}"]["value"] for codec in codecs}
    figures = {f"`{codec}` over `torch.topk`, {size:,} entries": f"{speed_ups[codec]:.0f}x" for codec in codecs}
    return Outcome(figures, speed_ups["gaussian_k"] >= FASTER * speed_ups["top_k"])


def gaussiank_points_lost() -> float:
    """Return the points of accuracy that GaussianK loses on digits."""
    codecs = [{"name": "error_feedback", "warm_up": 40}, {"name": "gaussian_k", "ratio": 0.01}]
    sparse = simulate("compressed/top_k", codec=codecs)
    dense = simulate("compressed/top_k", codec=[{"name": "identity"}])
    return float(100 * (dense["accuracy"] - sparse["accuracy"]))


@claim(
    "GaussianK's accuracy",
    "close to that of exact top-k",
    "accuracy.accuracy",
    "It was not compared with exact top-k over several seeds. The difference from uncompressed training mixes the"
    " cost of any sparsifier in a short run with that of GaussianK's threshold.",
    Evidence.INSUFFICIENT,
)
def gaussiank_accuracy(quick: bool) -> Outcome:
    """At most 0.5 points are lost, the target of all codecs. The quick form sends 1 % of the entries, not 0.1 %."""
    if quick:
        lost = gaussiank_points_lost()
        return Outcome({"points of accuracy over uncompressed training, digits": f"{-lost:+.2f}"}, lost <= 0.5)
    change = read_stored("accuracy")["cifar10: gaussian_k over dense, points of accuracy"]
    figures = {"points of accuracy over uncompressed training, CIFAR-10, median": describe_median(change["seeds"])}
    return Outcome(figures, change["value"] >= -0.5)


CLAIMS = (asynchrony, staleness, second_server, ring, tree, dedloc, gaussiank_speed, gaussiank_accuracy)
