"""Forecasts a step-based training run by simulating a few of its steps on the virtual clock.

The program is simulated for a few steps, and again for a few whole synchronisation periods more; each further step is
assumed to cost the mean of the additional ones. One-time costs count once.

A formula would be quicker, but would miss unequal machines and links.
"""

from __future__ import annotations

from dataclasses import fields, is_dataclass, replace
from math import lcm
from typing import Any

from quorate.core import registry, units
from quorate.core.cluster import Distribution
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recipe.schema import component_arguments
from quorate.runs.short_simulations import ShortSimulations
from quorate.runs.trace_sums import (
    Forecast,
    NotForecast,
    Trace,
    add_scaled_totals,
    early_stopping_assumption,
    extrapolate_totals,
    forecast_from_trace,
)
from quorate.training.prepared import PreparedTask
from quorate.training.sync_periods import Period, StatefulPeriod, stateful
from quorate.training.training import Training

_FIRST, _FURTHER = 4, 8  # steps of the short simulation, and at least so many more in the longer one
_VARYING = 64  # instead of `_FURTHER`, if the time of a step is random
_SHORTEST = 5  # steps of `_extrapolate_from_two_steps`
CALL = 20_000  # entries of parameters that take the simulator as long as the calls of a worker's step
_AFFORDABLE = 4e8  # entries, for a simulation of all steps
_AFFORDABLE_TRAINING = 1e8  # entries, for one of all steps that trains
_QUICK, _MOST = 1e9, 2e9  # entries, for the short simulations; and for the shortest ones
_LONGEST = 10_000  # steps in which a period is searched
_PAUSES = ("evaluate", "checkpoint")  # of [record]: some programs communicate for them, at their last step in any case
_NEVER = dict.fromkeys(_PAUSES, 0)


def forecast_stepwise_run(recipe: Recipe, size: int, training: PreparedTask) -> Forecast:
    """Forecast a whole run by extrapolating short simulations; see `quorate.runs.forecast.forecast`."""
    steps = _require_steps(recipe)
    period = recipe.program.keywords.get("period")
    adapts = period is not None and bool(stateful(period).needs)
    parameters = training.layout.numel if isinstance(training, Training) else 0
    in_ring = recipe.tables.get("sparse_collective", {}).get("name") == "ring"  # which sends n - 1 messages in a row
    work, assumed = size * (parameters + CALL * (size if in_ring else 1)), early_stopping_assumption(recipe)
    affordable = steps * work <= (_AFFORDABLE_TRAINING if adapts else _AFFORDABLE)
    if recipe.cluster.event and not affordable:
        recipe = replace(recipe, cluster=recipe.cluster.model_copy(update={"event": ()}))
        assumed += ("without the faults of [cluster]",)
    if work * _SHORTEST > _MOST:
        raise NotForecast(
            f"{units.count(parameters)} parameters on {size} workers are too many to simulate them quickly"
        )
    simulations = ShortSimulations(recipe, size, training, trains=adapts and affordable)
    first, further = _simulation_lengths(recipe, steps)
    if first + further >= steps or (affordable and (adapts or recipe.cluster.event)):
        return forecast_from_trace(recipe, simulations.run(steps), assumed)
    if work * ((2 + len(_PAUSES)) * first + further) > _QUICK:
        return forecast_from_trace(recipe, _extrapolate_from_two_steps(recipe, simulations, steps), assumed)
    if adapts:
        assumed += ("assuming the period of the first steps",)
    short = simulations.run(first, _NEVER)
    total = extrapolate_totals(short, simulations.run(first + further, _NEVER), (steps - first - further) / further)
    for name in _PAUSES:
        interval = getattr(recipe.record, name)
        if interval and steps > interval:
            once = simulations.run(first, _NEVER | {name: first - 1})
            total = add_scaled_totals(total, add_scaled_totals(once, short, -1), (steps - 1) // interval)
    return forecast_from_trace(recipe, total, assumed)


def forecast_one_step(recipe: Recipe, size: int, training: PreparedTask) -> Forecast:
    """Forecast the mean cost of one step in steady state; see `quorate.runs.forecast.forecast_step`."""
    simulations, (first, further) = (
        ShortSimulations(recipe, size, training),
        _simulation_lengths(recipe, _require_steps(recipe)),
    )
    short, long = (simulations.run(length, _NEVER) for length in (first, first + further))
    whole = add_scaled_totals(long, short, -1)
    return forecast_from_trace(recipe, add_scaled_totals(whole, whole, 1 / further - 1), ())


def _require_steps(recipe: Recipe) -> int:
    """Return the recipe's number of steps; raise NotForecast if its program has no such setting."""
    if recipe.steps is None:
        name = recipe.tables["program"]["name"]
        raise NotForecast(f"program `{name}` has no setting `steps`, so that its length is unknown")
    return recipe.steps


def _extrapolate_from_two_steps(recipe: Recipe, simulations: ShortSimulations, steps: int) -> Trace:
    """Estimate the trace totals of a large model's run by simulating one local step and one synchronisation."""
    periods = find_periods(recipe)
    never: dict[str, Period] = dict.fromkeys(periods, lambda step: False)
    short, long = (simulations.run(length, _NEVER, never) for length in (1, 2))
    total, counted = extrapolate_totals(short, long, steps - 2), set[int]()
    for name, rule in periods.items():  # a step counts for the first one that is due
        state = rule.init()
        due = {step for step in range(1, steps) if not rule.needs and rule.due(state, step)} - counted
        count = steps / _find_sync_cycle(rule, steps)[1] if rule.needs else len(due)
        counted |= due
        synchronised = simulations.run(2, _NEVER, {**never, name: lambda step: step == 1})
        total = add_scaled_totals(total, add_scaled_totals(synchronised, long, -1), count)
    return total


def find_periods(recipe: Recipe) -> dict[str, StatefulPeriod]:
    """Return the program's arguments that are periods, the main one first."""
    program, given = recipe.program, recipe.program.keywords
    kinds = component_arguments(program.func).items()
    names = [name for name, kind in kinds if registry.KINDS.get(kind) == "periods" and name in given]
    return {name: stateful(given[name]) for name in sorted(names, key=lambda name: name != "period")}


def _simulation_lengths(recipe: Recipe, steps: int) -> tuple[int, int]:
    """Return the steps of the short simulation, and how many more the longer one has."""
    settings = recipe.program.keywords
    tau = settings.get("tau", 1)
    begin, cycle = 0, tau if isinstance(tau, int) else 1
    if periods := find_periods(recipe):
        begins, cycles = zip(*(_find_sync_cycle(each, min(steps, _LONGEST)) for each in periods.values()), strict=True)
        begin, cycle = max(begins), lcm(*cycles)
    begin = _FIRST + max(begin, _codec_warm_up_steps(recipe.exchange.codec), int(settings.get("overlap", 0)))
    begin += cycle * bool(settings.get("load_balancing"))  # the speeds are known at the first synchronisation
    further = _VARYING if _has_random_step_time(recipe) else _FURTHER
    return begin + (steps - begin) % cycle, 2 * cycle * -(-further // (2 * cycle))


def _find_sync_cycle(period: StatefulPeriod, steps: int) -> tuple[int, int]:
    """Return after how many steps the synchronisations become periodic, and the length of their period."""
    state = period.init()
    due = [step for step in range(1, steps + 1) if period.due(state, step)]
    if len(due) < 2 or period.needs:
        return 0, due[0] if due else steps
    cycle, begin = due[-1] - due[-2], due[-1]
    for before, after in zip(reversed(due[:-1]), reversed(due), strict=False):
        if after - before != cycle:
            break
        begin = before
    return max(0, begin - cycle), cycle


def _codec_warm_up_steps(codec: Any) -> int:
    """Return the number of warm-up steps during which a codec's messages shrink, including nested codecs."""
    if not is_dataclass(codec):
        return 0
    parts = [getattr(codec, each.name) for each in fields(codec)]
    inner = [each for part in parts for each in (part if isinstance(part, tuple) else (part,))]
    return max([int(getattr(codec, "warm_up", 0)), *map(_codec_warm_up_steps, inner)])


def _has_random_step_time(recipe: Recipe) -> bool:
    """Return whether step times are random, because compute speeds are drawn per step or workers are spot-checked."""
    speeds = [recipe.cluster.seconds_per_sample, *(each.seconds_per_sample for each in recipe.cluster.node)]
    return "check" in recipe.program.keywords or any(
        isinstance(speed, Distribution) and speed.drawn == "step" for speed in speeds
    )
