"""Kaplan-Meier curves from the summed numbers of events and censorings in the intervals of a grid.

An interval ends with a time of the grid, which it includes. A row that is censored at this time is at risk in the whole
interval, so curves are exact if all times lie on the grid. A row that is censored before counts half, as in a life
table. Confidence intervals use Greenwood's variance on the scale of log(-log(survival)).

A curve is a function of counts that are not small, and so reveals none. Events are collected until they are enough for
a step. Censorings are collected in the same way, and a collection is placed at the time of its median row.
On the default grid, collections end at a few round times if they can, so that all groups have numbers at risk there.
A value is shown only if the counts prove that it is close to the exact one; see `quorate.statistics.curve_bounds`.

Sites with rules don't send such counts. Their curves are those of `quorate.statistics.grid_curves`.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from quorate.core.errors import RecipeError, suggestion
from quorate.core.settings import StudySettings
from quorate.statistics import Arrays, Contribution, Procedure, Query, Shapes, Statistic, grid_curves
from quorate.statistics.advice import name_setting
from quorate.statistics.base import Renamed, SingleQuery
from quorate.statistics.cohort_counts import weigh_people
from quorate.statistics.curve_bounds import (
    TOLERANCE,
    accumulate_counts,
    add_interval,
    add_time_zero,
    bound_survival,
    describe_withheld,
)
from quorate.statistics.disclosure.answers.exits import ExactTimesView, Grid
from quorate.statistics.disclosure.answers.gate import GatedStatistic
from quorate.statistics.grid_counts import GridCounts, GridTests, OwnGridCounts, count_on_grid
from quorate.statistics.results import Estimate, SurvivalCurve
from quorate.statistics.suppression import CellRule, Mask
from quorate.tasks.columns import normalize_name
from quorate.tasks.records import Floats, Integers, Records, Schema

ALL = "all"
"""The label of the curve of all rows."""
_INTERVALS = 60  # of a grid that is chosen from the data
_FINE = "fine."  # the prefix of the counts between the recipe's times
_ROUND_TIMES = 8  # at most so many times of that grid are preferred as the ends of collections
_STEPS = tuple(float(f"{digit}e{power}") for power in range(-4, 10) for digit in (1, 2, 5))
_CENSORED, _EVENT = 0, 1
_TOO_FEW = "There are too few people."
_NO_TEST = (
    "There is no log-rank test: at sites with rules, only a regression computes it, for groups that can be compared"
    " within sites."
)
_NO_INTERVALS = "There are no intervals: those of Greenwood need independent rows, but people or groups have several."


class ShownCounts(NamedTuple):
    """Which counts the cohort's table shows. Curves must not reveal the others.

    Args:
        total: Whether the table shows the number of rows.
        events: Whether the table shows the number of events.
        group_totals: Whether the table shows the rows (g,) of each category of `curves_by`, including other and missing
            values.
        group_events: Whether the table shows the events (g,) of each of these categories.
    """

    total: bool
    events: bool
    group_totals: Mask
    group_events: Mask


def has_curves(schema: Schema) -> bool:
    """Return whether a study has times until an event."""
    return schema.time is not None and schema.event is not None


def find_group(schema: Schema, settings: StudySettings) -> int | None:
    """Return the index of the predictor `curves_by`; None without that setting.

    Raises:
        RecipeError: If it is no predictor with categories.
    """
    if not settings.curves_by:
        return None
    return _find_categories(schema, settings.curves_by, "curves_by")


def _find_categories(schema: Schema, column: str, setting: str) -> int:
    """Return the index of the predictor that a setting names; raise `RecipeError` unless it has categories."""
    names = [each.name for each in schema.predictors]
    alike = [name for name in names if normalize_name(name) == normalize_name(column)]
    if not alike:
        raise RecipeError(
            f"`{setting}` in [study] is `{column}`, which is none of the task's predictors", suggestion(column, names)
        )
    index = names.index(column if column in alike else alike[0])
    if not schema.predictors[index].categories:
        raise RecipeError(
            f"`{setting}` in [study] is `{column}`, which holds numbers instead of categories",
            f'if they are codes, write C({column}) in a formula, or kind = "category" below [columns.{names[index]}] in'
            " site.toml",
        )
    return index


def require_valid_curves(schema: Schema, settings: StudySettings) -> None:
    """Refuse settings of curves that don't fit the task.

    Raises:
        RecipeError: If the task has no times until an event, or there is no such group.
    """
    times = settings.times
    if (times or settings.curves_by) and not has_curves(schema):
        raise RecipeError(
            f"`{'times' if times else 'curves_by'}` in [study] is for Kaplan-Meier curves, which need a column of times"
            " and a target with two classes",
            "name the time as Surv(time, event) in `formula`; or remove the setting"
            if schema._formula is not None
            else 'time = "..." and event = "..." in [task]; or remove the setting',
        )
    find_group(schema, settings)


def build_statistics(schema: Schema, settings: StudySettings, _sites: int = 1) -> list[Statistic]:
    """Return the statistics that `estimate_curves` asks for; none if the study has no times until an event.

    Args:
        _sites: The recipe's `workers`, which sealed tests need.

    Raises:
        RecipeError: If `times` or `curves_by` don't fit the task.
    """
    require_valid_curves(schema, settings)
    if not has_curves(schema):
        return []
    counts = _ExitCounts(schema, find_group(schema, settings), tuple(each for each in settings.times if each > 0))
    grid = Grid(schema, counts.group)
    with_rules: list[Statistic] = [GridTests(grid, _sites), GridCounts(grid), OwnGridCounts(grid)]
    if not settings.times:
        return [*with_rules, _FollowUp(schema), counts]
    return [*with_rules, Renamed(replace(counts, times=tuple(_divide_grid(counts.times, 2 * _INTERVALS))), _FINE)]


def _divide_grid(times: Sequence[float], intervals: int) -> Floats:
    """Divide each interval of a grid into the same number of parts, to have about so many in all."""
    parts = max(1, intervals // len(times))
    return np.concatenate([np.linspace(low, high, parts + 1)[1:] for low, high in pairwise([0.0, *times])])


def _build_grid(times: Sequence[float], choice: float) -> Floats:
    """Return the recipe's time grid; without one, evenly spaced times with the step `_STEPS[choice]`."""
    if times:
        return np.array([each for each in times if each > 0])
    step = _STEPS[int(np.clip(np.nan_to_num(choice), 0, len(_STEPS) - 1))]
    return np.array([float(f"{step * count:.12g}") for count in range(1, _INTERVALS + 1)])


@dataclass(frozen=True)
class _ExactCounts(SingleQuery, GatedStatistic[Records]):
    """Counts that may be small."""

    schema: Schema

    @property
    def _view(self) -> ExactTimesView:
        return ExactTimesView(self.schema)


class _FollowUp(_ExactCounts):
    """Counts the people who are followed beyond the end of each possible grid."""

    name = "survival.follow_up"
    description = "sums of the numbers of people who are followed for longer than some round times"

    @property
    def summed_shapes(self) -> Shapes:
        """Return the shape of the counts that are summed over sites: one for each candidate time grid."""
        return {"beyond": (len(_STEPS),)}

    def _summarize(self, data: Records, arguments: Arrays) -> Contribution:
        longest = np.zeros(data.count_people())
        np.fmax.at(longest, data.person, data.time)
        beyond = np.array([(longest > step * _INTERVALS).sum() for step in _STEPS], dtype=np.float64)
        return Contribution({"beyond": beyond}, {}, data.count_people())


@dataclass(frozen=True)
class _ExitCounts(_ExactCounts):
    """Counts rows by group, by whether they end with an event, and by slot.

    Slot 2i is the inside of interval i, and slot 2i + 1 is its end. Then follow a slot for later times, and one for
    rows without a valid time. The events at time 0 are in slot 0, and are also counted by themselves.
    """

    group: int | None
    times: tuple[float, ...]
    name = "survival.counts"
    description = "sums of the numbers of events and censorings in each interval of time, for each curve"

    @property
    def argument_shapes(self) -> Shapes:
        """Return the shape of the server's argument `step`, which is needed only without fixed times."""
        return {} if self.times else {"step": (1,)}

    @property
    def summed_shapes(self) -> Shapes:
        """Return the shapes (groups, 2, slots) of the counts that are summed over sites."""
        groups = 1 if self.group is None else len(self.schema.predictors[self.group].categories) + 2
        shape = (groups, 2, 2 * (len(self.times) or _INTERVALS) + 2)
        shapes = {"rows": shape, "events_at_zero": (groups,)}
        return shapes | {"people": shape} if self.schema.has_groups else shapes

    def _summarize(self, data: Records, arguments: Arrays) -> Contribution:
        shape = self.summed_shapes["rows"]
        part = (data.target == self.schema.event).astype(np.int64)
        if self.group is not None:
            part += 2 * np.nan_to_num(data.values[:, self.group], nan=shape[0] - 1).astype(np.int64)
        grid = _build_grid(self.times, 0 if self.times else arguments["step"][0])
        slot = np.searchsorted(grid, data.time, "left") + np.searchsorted(grid, data.time, "right")
        slot = np.where(data.time >= 0, slot, shape[2] - 1)
        weights = {"rows": np.ones(len(data))}
        if self.schema.has_groups:
            person_in_part = np.unique(data.person * 2 * shape[0] + part, return_inverse=True)[1]
            weights["people"] = weigh_people(person_in_part)
        summed = {
            name: np.bincount(part * shape[2] + slot, each, math.prod(shape)).astype(np.float64).reshape(shape)
            for name, each in weights.items()
        }
        summed["events_at_zero"] = np.bincount(part, data.time == 0, 2 * shape[0])[_EVENT::2].astype(np.float64)
        return Contribution(summed, {}, data.count_people())


@dataclass(frozen=True)
class _Released:
    """The counts from which a curve is drawn, of which none is small.

    Args:
        rows: The counts (2, slots) of censorings and events; the last slot is that of later times.
        has_survival: The times (k,) up to which the events are complete.
        has_at_risk: The times (k,) up to which the censorings are complete, too.
        is_open: Whether the last events and censorings are withheld.
        has_untimed: Whether some rows have no valid time.
        exact: The counts (2, slots) before they were collected, by which the curve is checked.
    """

    rows: Floats
    has_survival: Mask
    has_at_risk: Mask
    is_open: bool
    has_untimed: bool
    exact: Floats


def _choose_step(settings: StudySettings) -> Procedure[int]:
    """Return the index of the smallest step whose grid covers all but a few people; 0 if the recipe has a grid."""
    if settings.times:
        return 0
    beyond = (yield Query(_FollowUp.name, {})).total["beyond"].round()
    return int(np.argmax(np.append(beyond[:-1] < settings.min_cell, True)))


def estimate_curves(
    schema: Schema,
    settings: StudySettings,
    shown: ShownCounts,
    *,
    has_rules: bool = False,
    _has_test: bool = False,
) -> Procedure[tuple[SurvivalCurve, ...]]:
    """Return the curve of all rows, and then that of each category of `curves_by`.

    Args:
        has_rules: Whether a site has rules, and so counts only in periods with enough people.
        _has_test: Whether the study has an exact log-rank test, which replaces that on the grid, or dependent
            rows, for which that one does not hold.
    """
    if not shown.total:
        return (_withhold_curve(ALL, _TOO_FEW),)
    if has_rules and settings.min_cell > 1:
        return (yield from _estimate_with_rules(schema, settings, shown, _has_test))
    rule = CellRule(settings.min_cell)
    choice = yield from _choose_step(settings)
    grid = _build_grid(settings.times, choice)
    name = _ExitCounts.name
    if settings.times:  # a few long intervals would bias the curve
        name = _FINE + name
        grid = _divide_grid(grid.tolist(), 2 * _INTERVALS)
    is_listed = np.isin(grid, settings.times or grid)
    total, _ = yield Query(name, {} if settings.times else {"step": np.array([float(choice)])})
    rows = total["rows"].round()
    people, group = total.get("people", rows), find_group(schema, settings)
    names = () if group is None else schema.predictors[group].categories
    present = [index for index in range(len(names)) if rows[index].any()]
    drawn = [index for index in present if shown.group_totals[index]]
    is_round = is_listed if settings.times else _find_round_times(grid, people, rule)
    parts = [
        _coarsen_counts(rows[index], people[index], rule, not shown.group_events[index], is_round) for index in drawn
    ]
    finer = _advise_finer_grid(schema)
    at_zero = total["events_at_zero"].round()
    timed = rows[:, :, :-1].sum(axis=(1, 2))
    curves = {
        index: _begin_curve(
            _build_curve(names[index], grid, is_listed, [part], finer), at_zero[index], timed[index], rule
        )
        for index, part in zip(drawn, parts, strict=True)
    }
    rest = [index for index in range(len(rows)) if index not in drawn and rows[index].any()]
    if rest or not parts:
        is_open = not shown.events or not shown.group_events[drawn].all()
        # A person may have rows in several groups.
        rest_people = people[rest].sum(axis=0) / (max(len(rest), 1) if schema.has_groups else 1)
        parts.append(_coarsen_counts(rows[rest].sum(axis=0), rest_people, rule, is_open, is_round))
    notes = [_describe_method(rule.min_cell, bool(rows[:, :, :-2:2].any()))]
    if len(parts) > 1 and rule.min_cell > 1:
        notes.append("The curve of all rows has only the times that the curves of all groups have.")
    if len(drawn) > 1 and not _has_test:
        test = _describe_log_rank(rows[drawn, :, :-1])
        if test and settings.times:
            test.append(
                f"The test ends at {grid[-1]:g}, the last of `times`, and ignores later events. To test the whole"
                f" follow-up, remove {name_setting(schema, 'times')}."
            )
        notes += test
    of_groups = [curves.get(index) or _withhold_group(names[index], schema) for index in present]
    whole = _build_curve(ALL, grid, is_listed, parts, finer, notes)
    return _begin_curve(whole, at_zero.sum(), timed.sum(), rule), *of_groups


def _begin_curve(curve: SurvivalCurve, events: float, rows: float, rule: CellRule) -> SurvivalCurve:
    """Add time 0, given its events and rows. Its exact value could leave a small count of events in the next step."""
    share = 1 - events / max(rows, 1)
    exact = add_interval(share, events / max(rows * (rows - events), 1))
    return add_time_zero(curve, exact if rule.min_cell == 1 else None, share)


def _estimate_with_rules(
    schema: Schema, settings: StudySettings, shown: ShownCounts, has_test: bool
) -> Procedure[tuple[SurvivalCurve, ...]]:
    """Return the curves of sites with rules, with or without entry times."""
    group = find_group(schema, settings)
    counted = yield from count_on_grid(Grid(schema, group), settings.min_cell)
    of_groups = []
    for index, name in enumerate(() if group is None else schema.predictors[group].categories):
        if not counted.before.upper[index + 1].any():
            continue
        if shown.group_totals[index]:
            of_groups.append(grid_curves.build_curve(name, counted, index + 1, settings.times, schema))
        else:
            of_groups.append(_withhold_group(name, schema))

    whole = grid_curves.build_curve(ALL, counted, 0, settings.times, schema)
    notes = [grid_curves.describe_method(counted)]
    if whole.note:
        notes.append(f"Curve of all rows: {whole.note}")
    omission = whole.omission
    if len(of_groups) > 1 and not has_test:
        notes.append(_NO_TEST)
        omission = f"{omission} {_NO_TEST}".strip()
    return whole.model_copy(update={"note": " ".join(notes), "omission": omission}), *of_groups


def remove_intervals(curve: SurvivalCurve) -> SurvivalCurve:
    """Return a curve of dependent rows without its intervals, which would be too narrow."""
    if not curve.times:
        return curve
    update = {
        "survival": tuple(Estimate(value=each.value) for each in curve.survival),
        "note": f"{curve.note} {_NO_INTERVALS}".strip(),
        "omission": f"{curve.omission} {_NO_INTERVALS}".strip(),
    }
    return curve.model_copy(update=update)


def _withhold_curve(label: str, note: str) -> SurvivalCurve:
    return SurvivalCurve(label=label, times=(), survival=(), at_risk=(), note=note, omission=note)


def _withhold_group(label: str, schema: Schema) -> SurvivalCurve:
    note = (
        "The size of this group is withheld in the cohort's table, and its curve would reveal it. If a few rows have"
        f" another or no category, leave them out with `rows` in [{schema._section}]."
    )
    return _withhold_curve(label, note)


def _advise_finer_grid(schema: Schema) -> str:
    return f"List these and many earlier times as {name_setting(schema, 'times')}, which makes the grid finer."


def _find_round_times(grid: Floats, people: Floats, rule: CellRule) -> Mask:
    """Return a few round times (k,) of the default grid that span the follow-up of all people (g, 2, slots)."""
    followed = np.cumsum(people.sum(axis=(0, 1))[-2::-1])[::-1][:-1:2]  # at the beginning of each interval
    intervals = int((followed >= rule.min_cell).sum())
    multiples = np.array(_STEPS) / grid[0]
    fits = np.isclose(multiples, multiples.round()) & (multiples.round() >= max(intervals / _ROUND_TIMES, 1))
    stride = round(multiples[fits.argmax()]) if fits.any() else 10
    return np.asarray(np.arange(1, len(grid) + 1) % stride == 0)


def _coarsen_counts(rows: Floats, people: Floats, rule: CellRule, is_open: bool, is_round: Mask) -> _Released:
    """Move events and censorings (2, slots) into collections that are not small.

    Args:
        is_open: Whether the number of events must stay unknown. The last events and censorings then count as later.
        is_round: The times (k,) at which collections end if they can.
    """
    exact = rows[:, :-1]
    is_few = rule.is_small(people[:, -1]) | is_open
    has_untimed, untimed = bool(rows[:, -1].any()), (rows[:, -1] * is_few, people[:, -1] * is_few)
    rows, people = rows[:, :-1].copy(), people[:, :-1].copy()
    rows[:, -1] += untimed[0]
    people[:, -1] += untimed[1]
    is_open |= bool(rule.is_small(people.sum(axis=1)).any())
    is_complete = np.ones(rows.shape, dtype=bool)
    if is_open:
        later = np.cumsum(people[:, ::-1], axis=1)[:, ::-1] - people
        moved = np.ceil(rows * (rule.min_cell - later).clip(0, people) / np.maximum(people, 1e-12) - 1e-9)
        moved_people = people * moved / np.maximum(rows, 1)
        rows, people, is_complete = rows - moved, people - moved_people, np.cumsum(moved, axis=1) == 0
        rows[:, -1] += moved.sum(axis=1)
        people[:, -1] += moved_people.sum(axis=1)
    is_end = np.arange(rows.shape[1]) % 2 == 1
    preferred = is_end & np.append(np.repeat(is_round, 2), False)
    steps = counted = _find_cuts(people, preferred & is_complete.all(axis=0), rule)
    for allowed in (preferred, is_end):
        steps = _add_cuts(steps, people[_EVENT], allowed & is_complete[_EVENT], rule)
    counted = _add_cuts(counted, people[_CENSORED], steps & is_complete[_CENSORED], rule)
    released = np.zeros_like(rows)
    for status, cuts in ((_EVENT, steps), (_CENSORED, counted)):
        for block in _split_after_cuts(np.arange(rows.shape[1]), cuts):
            for slots in _split_after_cuts(
                block, _find_cuts(people[status, block], np.ones(len(block), dtype=bool), rule)
            ):
                below = np.cumsum(rows[status, slots])
                released[status, slots[np.searchsorted(below, below[-1] / 2)]] = below[-1]
    return _Released(released, steps[1::2], counted[1::2], is_open, has_untimed, exact)


def _find_cuts(people: Floats, allowed: Mask, rule: CellRule) -> Mask:
    """Return the slots after which sequences (..., slots) are cut, as early as possible, without a small piece."""
    below = np.cumsum(np.atleast_2d(people), axis=1).T
    cuts, start = np.zeros_like(allowed), np.zeros(below.shape[1])
    for slot in np.flatnonzero(allowed & ~rule.is_small(below[-1] - below).any(axis=1)):
        if not rule.is_small(below[slot] - start).any():
            cuts[slot], start = True, below[slot]
    return cuts


def _add_cuts(cuts: Mask, people: Floats, allowed: Mask, rule: CellRule) -> Mask:
    """Return the given cuts of a sequence (slots,), and further ones within its pieces."""
    pieces = _split_after_cuts(np.arange(len(cuts)), cuts)
    further: np.ndarray = np.concatenate([_find_cuts(people[each], allowed[each], rule) for each in pieces])
    further |= cuts
    return further


def _split_after_cuts(slots: Integers, cuts: Mask) -> list[Integers]:
    """Split `slots` into non-empty pieces after each position that `cuts` marks."""
    return [each for each in np.split(slots, np.flatnonzero(cuts) + 1) if len(each)]


def _tabulate(rows: Floats) -> tuple[Floats, Floats, Floats]:
    """Return the events, the rows at risk and the rows that remain (..., k) of each interval, from (..., 2, slots)."""
    exits = rows.sum(axis=-2)
    after = np.cumsum(exits[..., ::-1], axis=-1)[..., ::-1]
    events = rows[..., _EVENT, :-1:2] + rows[..., _EVENT, 1::2]
    return events, after[..., :-1:2] - rows[..., _CENSORED, :-1:2] / 2, after[..., 2::2]


def _build_curve(
    label: str, grid: Floats, is_listed: Mask, parts: Sequence[_Released], remedy: str, notes: Sequence[str] = ()
) -> SurvivalCurve:
    """Return the curve of some groups together, after time 0."""
    rows = np.sum([each.rows for each in parts], axis=0)
    has_at_risk = np.all([each.has_at_risk for each in parts], axis=0)
    events, at_risk, remaining = _tabulate(rows)
    chosen = np.flatnonzero(
        np.all([each.has_survival for each in parts], axis=0) & is_listed & _is_followed(at_risk, is_listed)
    )
    survival = np.cumprod(1 - events / np.maximum(at_risk, 0.5))
    variance = np.cumsum(events / np.maximum(at_risk * (at_risk - events), 0.25))

    exact = np.sum([each.exact for each in parts], axis=0)
    counts = np.pad(exact, ((0, 1), (2, 0)))
    counts[-1, 0] = exact.sum()  # all rows enter at the start
    bounds = bound_survival(accumulate_counts(counts), 2 * chosen + 3)
    withheld = describe_withheld(grid[chosen[~bounds.is_narrow]], remedy)
    values = bounds.clip(survival[chosen].astype(np.float64))[bounds.is_narrow]
    chosen = chosen[bounds.is_narrow]
    followed = [int(rows.sum()), *(int(remaining[each]) if has_at_risk[each] else None for each in chosen)]
    if rows.sum() != exact.sum():  # the true numbers would show how few rows have no time
        followed = [None] * len(followed)
    return SurvivalCurve(
        label=label,
        times=tuple(grid[chosen].tolist()),
        survival=tuple(map(add_interval, values, variance[chosen])),
        at_risk=tuple(followed[1:]),
        at_start=followed[0],
        note=" ".join([*notes, *_list_limits(parts), *withheld]),
        omission=" ".join(withheld),
    )


def _is_followed(at_risk: Floats, is_listed: Mask) -> Mask:
    """Return for each time (k,) whether rows were at risk after the listed time before it."""
    starts = np.append(0, np.flatnonzero(is_listed) + 1)
    return np.asarray(at_risk[starts[np.cumsum(is_listed) - is_listed]] > 0)


def _describe_method(min_cell: int, is_off_grid: bool) -> str:
    """Return the note that explains how the Kaplan-Meier curves were computed and approximated."""
    sentences = ["Numbers at risk count the rows that are still followed after each time."]
    if is_off_grid:
        sentences.append("Rows that are censored between two times of the grid count half in that interval.")
    if min_cell > 1:
        sentences.append(f"Events and censorings are collected until there are {min_cell}, so curves are approximate.")
    if is_off_grid or min_cell > 1:
        sentences.append(f"Each value is within {TOLERANCE} of the pooled rows' estimate.")
    return " ".join(sentences)


def _list_limits(parts: Sequence[_Released]) -> Iterator[str]:
    """Yield notes on withheld events, and on rows without a valid time."""
    if any(each.is_open for each in parts):
        yield (
            "The number of events is withheld, so the curve ends before the last events, and ignores the last"
            " censorings."
        )
    if any(each.has_untimed for each in parts):
        yield "Rows without a valid time are left out; where their number must stay unknown, so do the numbers at risk."


def _describe_log_rank(rows: Floats) -> list[str]:
    """Return the sentence on the log-rank test, if there is one; see `compute_log_rank`."""
    test = compute_log_rank(rows)
    if test is None:
        return []
    chi_square, degrees, p_value = test
    p = "< 0.001" if p_value < 0.001 else f"= {p_value:.2g}"
    return [f"Log-rank test on the grid: chi-square {chi_square:.2f} ({degrees} df), p {p}."]


def compute_log_rank(rows: Floats) -> tuple[float, int, float] | None:
    """Return chi-square, the degrees of freedom and the p-value of the log-rank test; None without events.

    Args:
        rows: The censorings and events (g, 2, 2k + 1) of each group: inside and at the end of k intervals, and later.
    """
    from scipy.special import chdtrc

    events, at_risk, _ = _tabulate(rows)
    all_events, all_at_risk = events.sum(axis=0), at_risk.sum(axis=0)
    shares = at_risk / np.maximum(all_at_risk, 0.5)
    excess = (events - all_events * shares).sum(axis=1)
    weighted = shares * all_events * (all_at_risk - all_events) / np.maximum(all_at_risk - 1, 0.5)
    covariance = (np.diag(weighted.sum(axis=1)) - weighted @ shares.T)[1:, 1:]
    if not (degrees := int(np.linalg.matrix_rank(covariance, tol=1e-9))):
        return None
    chi_square = float(excess[1:] @ np.linalg.pinv(covariance, hermitian=True) @ excess[1:])
    return chi_square, degrees, float(chdtrc(degrees, chi_square))
