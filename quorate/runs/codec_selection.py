"""Replaces the codec `adaptive` by the best candidate before a run starts.

A simulation chooses for the machines of its cluster; real processes measure their link and the times of computing and
encoding a gradient. The choice is stored in the run's folder, and a resumed run keeps it.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from math import isfinite
from typing import Any, TypeGuard, get_args

import torch
from rich.table import Table
from torch import Tensor

from quorate.core import units
from quorate.core.cluster import Cluster, values_by_machine
from quorate.core.device_time import mark, seconds_between
from quorate.core.errors import QuorateError, RecipeError, RunError
from quorate.core.messages import require, size_in_bytes
from quorate.core.prng import Rand
from quorate.engines.processes.link_benchmark import all_reduce_max, gather_numbers, measure_link
from quorate.engines.processes.node import ProcessNode
from quorate.exchange.codec_candidates import DENSE, build_candidate, measure_codec_cost
from quorate.exchange.codec_choice import Choice, CodecCost, LinkModel, Way, choose
from quorate.exchange.codecs import Codec
from quorate.exchange.codecs.adaptive import Adaptive
from quorate.exchange.codecs.common.properties import is_placeholder
from quorate.exchange.collectives.backend import backend
from quorate.exchange.collectives.direct import direct
from quorate.exchange.cost_model import SIZES, equal_links, processor_seconds
from quorate.exchange.exchange import Exchange
from quorate.programs import make_plan
from quorate.runs.recipe.recipe import Recipe
from quorate.training.prepared import PreparedTask
from quorate.training.sync_periods import stateful
from quorate.training.training import Training

KEY = "adaptive"
"""The key of the choice in run.json."""
_BATCH = 32  # samples, of programs that have no such setting
_LONGEST_PERIOD = 1000  # steps in which the first synchronisation is searched
_REPEATS, _PATIENCE = 5, 0.5  # gradients that are timed at most, and for how many seconds
_STEPS = 8  # of which the mean speed counts, if it varies


def find_adaptive_codec(recipe: Recipe, size: int) -> Adaptive | None:
    """Return the codec `adaptive` of a recipe; None if it has another codec, or `adaptive` is disabled.

    Raises:
        RecipeError: if the choice can't be made for the recipe's program, or the recipe sets the collective, too.
    """
    exchange = recipe.exchange
    codec = exchange.codec
    if not _is_adaptive(codec):
        return None
    require(
        exchange.collective is backend,
        "`adaptive` also chooses the collective, so the recipe can't set one",
        "leave out [collective]",
    )
    if not recipe.plan(size).collective:
        raise RecipeError(
            f"`adaptive` needs a program with collective communication; `{recipe.tables['program']['name']}` is"
            " peer-to-peer",
            'name a codec, e.g. [[codec]] name = "int8"',
        )
    return codec


def _is_adaptive(codec: Codec) -> TypeGuard[Adaptive]:
    """Return whether a codec is a placeholder, and so has the settings of `Adaptive`."""
    return is_placeholder(codec)


def resolve_exchange(recipe: Recipe, facts: Mapping[str, Any]) -> Exchange:
    """Return the recipe's exchange, with an `adaptive` codec replaced by the choice stored in run.json.

    Args:
        facts: the content of run.json.

    Raises:
        RunError: if the choice is missing.
    """
    exchange = recipe.exchange
    if not _is_adaptive(exchange.codec):
        return exchange
    if KEY not in facts:
        raise RunError(f"run.json lacks the codec that `{KEY}` has chosen", "start a new run")
    choice = Choice.from_facts(facts[KEY])
    collective = direct if choice.way == "direct" else backend
    return replace(exchange, codec=build_candidate(choice.name), collective=collective)


def choose_for_cluster(recipe: Recipe, size: int, training: PreparedTask) -> dict[str, Any]:
    """Choose the codec for the cluster that the recipe describes; deterministic unless its speed is "measured".

    Returns:
        The entry of run.json; {} if there is nothing to choose.

    Raises:
        QuorateError: if no candidate can be used; see `find_adaptive_codec`.
    """
    adaptive = find_adaptive_codec(recipe, size)
    if adaptive is None or not isinstance(training, Training):
        return {}
    layout = training.layout
    update = torch.randn(layout.numel, generator=Rand(recipe.seed).fold(KEY).generator(), dtype=layout.dtype)
    compute = _estimate_compute_seconds(recipe, size, training)
    costs = _candidate_costs(recipe, size, update, layout, coding=_make_coding_timer(recipe, size))
    return {KEY: choose(costs, _cluster_link_model(recipe.cluster, size), compute, adaptive.fraction).facts()}


def log_choice(facts: Mapping[str, Any], log: Callable[[str], None]) -> None:
    """Log the codec that `adaptive` chose and the reasons, if run.json contains a choice."""
    if KEY in facts:
        log(str(Choice.from_facts(facts[KEY])))


def choose_by_measurement(recipe: Recipe, node: ProcessNode, training: PreparedTask, recorded: Any) -> Choice:
    """Measure link and compute times and choose the codec; all workers must call this, and rank 0 decides.

    Args:
        recorded: the choice stored in run.json, if any, which all workers then reuse; only rank 0 reads it.

    Raises:
        QuorateError: see `choose_for_cluster`; PeerError if a worker does not participate.
    """
    adaptive = find_adaptive_codec(recipe, node.size)
    assert adaptive is not None
    assert isinstance(training, Training)
    mine = Choice.from_facts(recorded) if recorded is not None else None
    known = _broadcast_choice(node, adaptive, mine)
    if known is not None:
        return known
    link = measure_link(node)
    parameters, batch = training.initial(), recipe.tables["program"].get("batch", _BATCH)
    samples = training.batch(node.rank, 0, batch)
    gradient = parameters
    taken = list[float]()
    with training.gradient.isolate(parameters):
        while not taken or (len(taken) < _REPEATS and sum(taken) < _PATIENCE):
            began = mark(node.device)
            _, gradient = training.gradient(parameters, samples)
            taken.append(seconds_between(began, mark(node.device)))
    compute = _steps_until_sync(recipe) * all_reduce_max(node, min(taken))
    costs = _candidate_costs(recipe, node.size, gradient, training.layout)
    found = _broadcast_choice(node, adaptive, choose(costs, link, compute, adaptive.fraction))
    assert found is not None
    return found


def _broadcast_choice(node: ProcessNode, adaptive: Adaptive, mine: Choice | None) -> Choice | None:
    """Broadcast rank 0's codec choice, or None if it has none; only rank 0 keeps the reasons."""
    ways: tuple[Way, ...] = get_args(Way)
    numbers = torch.tensor([-1, -1])
    if mine is not None:
        if mine.name not in adaptive.candidates:
            raise RunError(f"run.json holds the choice `{mine.name}`, which the recipe's `adaptive` does not offer")
        numbers = torch.tensor([adaptive.candidates.index(mine.name), ways.index(mine.way)])
    place, way = (int(number) for number in gather_numbers(node, numbers)[0])
    if place < 0:
        return None
    return mine if node.rank == 0 else Choice(adaptive.candidates[place], ways[way], "chosen by rank 0")


def _candidate_costs(
    recipe: Recipe,
    size: int,
    update: Tensor,
    layout: object,
    coding: Callable[[str, Exchange, int], float] | None = None,
) -> dict[str, CodecCost | str]:
    """Return each candidate codec's cost for one update, model buffers included, or the reason why it is unusable.

    Args:
        coding: function that returns a candidate's encode and decode seconds for a number of elements; None: measure
            them.
    """
    exchange, costs = recipe.exchange, dict[str, CodecCost | str]()
    assert _is_adaptive(exchange.codec)
    for name in exchange.codec.candidates:
        try:
            candidate = replace(exchange, codec=build_candidate(name)).laid_out(layout)
            make_plan(recipe.program, size, exchange=candidate)
            summed, encoded = candidate.uses_all_reduce, candidate.encoded_entries(update)
            cost = measure_codec_cost(candidate.codec, encoded, size, summed=summed, repeats=3 if coding is None else 0)
            buffers = size_in_bytes((update[len(encoded) :],))
            cost = replace(cost, sizes=(cost.sizes[0] + buffers, *cost.sizes[1:]))
        except QuorateError as error:
            costs[name] = error.problem
        else:
            seconds = 0.0 if coding is None else coding(name, candidate, update.numel())
            costs[name] = cost if coding is None else replace(cost, encode=seconds, decode=0.0)
    return costs


def _make_coding_timer(recipe: Recipe, size: int) -> Callable[[str, Exchange, int], float]:
    """Return a function that estimates a codec's encode and decode time, from the cluster or else from `adaptive`."""
    adaptive, cluster = recipe.exchange.codec, recipe.cluster
    assert _is_adaptive(adaptive)
    if any(each is not None for each in values_by_machine(cluster, size, "encoding")):
        return lambda name, exchange, entries: processor_seconds(exchange, entries, cluster, size)
    return lambda name, exchange, entries: 0.0 if name == DENSE else adaptive.coding * entries


def _cluster_link_model(cluster: Cluster, size: int) -> LinkModel:
    """Build a `LinkModel` for `size` workers with equal links from a cluster's description."""
    return LinkModel.from_description(size, *equal_links(cluster, size), cluster.transport)


def _estimate_compute_seconds(recipe: Recipe, size: int, training: Training | None) -> float:
    """Estimate the slowest worker's compute seconds between two synchronisations; 0 if that needs absent data."""
    batch, rand, cluster = recipe.tables["program"].get("batch", _BATCH), Rand(recipe.seed), recipe.cluster
    if training is None and not isinstance(batch, int):
        return 0.0
    samples = batch if isinstance(batch, int) or training is None else len(training.train) / size
    slowest = 0.0
    for rank in range(recipe.plan(size).trainers):
        speed = cluster.speed(rank, rand)
        slowest = max(slowest, sum(speed(step, 0) for step in range(_STEPS)) / _STEPS)
    if isfinite(slowest):
        return _steps_until_sync(recipe) * slowest * samples
    if training is None:
        return 0.0
    with training.gradient.isolate(training.initial()):
        began = time.perf_counter()
        training.gradient(training.initial(), training.batch(0, 0, batch))
        seconds = time.perf_counter() - began
    return _steps_until_sync(recipe) * seconds * cluster.measured_factor


def _steps_until_sync(recipe: Recipe) -> int:
    """Return the number of steps until the first synchronisation."""
    period = getattr(recipe.program, "keywords", {}).get("period")
    if period is None:
        return 1
    when = stateful(period)
    start = when.init()
    return next((step for step in range(1, _LONGEST_PERIOD) if when.due(start, step)), 1)


def tabulate_choices(recipe: Recipe, size: int) -> Table | None:
    """Tabulate each `adaptive` candidate's time by update size on the recipe's cluster; None without `adaptive`.

    No data is read: if the time of computing depends on it, it is not counted.
    """
    adaptive = find_adaptive_codec(recipe, size)
    if adaptive is None:
        return None
    link, compute = _cluster_link_model(recipe.cluster, size), _estimate_compute_seconds(recipe, size, None)
    beside = f"{units.seconds(compute)} compute time" if compute else "compute time not counted"
    shown = Table(box=None, pad_edge=False)
    shown.add_column(f"adaptive (* chosen), {beside}", no_wrap=True)
    columns = []
    for bytes in SIZES:
        shown.add_column(units.size(bytes), justify="right", no_wrap=True)
        update = torch.randn(int(bytes) // 4, generator=Rand(recipe.seed).fold(KEY).generator())
        costs = _candidate_costs(recipe, size, update, None, coding=_make_coding_timer(recipe, size))
        columns.append(choose(costs, link, compute, adaptive.fraction))
    for place, name in enumerate(adaptive.candidates):
        rows = [choice.rows[place] for choice in columns]
        cells = [units.seconds(row.seconds) if isfinite(row.seconds) else units.NOTHING for row in rows]
        marks = ["*" if choice.name == name else "" for choice in columns]
        shown.add_row(name, *(f"{mark}{cell}" for mark, cell in zip(marks, cells, strict=True)))
    return shown
