"""Recommends a defence from an attack matrix, but only if its worst case is better than plain averaging's.

All cells use the same seeds, so each seed gives one paired difference between two defences' worst cases. The confidence
intervals hold for all pairs of defences simultaneously; see `quorate.analyses.experiments.statistics.differences`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import combinations
from math import inf, isfinite
from statistics import fmean
from typing import Any

from quorate.analyses.attack_scores import (
    ACCURACY,
    Criterion,
    Row,
    WorstCase,
    find_worst_case,
    list_defences,
    list_runs,
)
from quorate.analyses.experiments.statistics import LEVEL, Difference, Interval, differences

CLOSE = 0.02  # loss of accuracy up to which an attack is harmless
BROKEN = 0.2  # loss of accuracy from which a defence is broken
LEVEL_TEXT = f"{100 * LEVEL:g} %"


@dataclass(frozen=True)
class Verdict:
    """A defence in comparison with plain averaging.

    Args:
        worst: the defence's worst case.
        gain: the improvement of the worst case over plain averaging; None for plain averaging itself.
        cost: the largest loss against plain averaging without an attack, over all partitions; None for plain averaging
            itself, or if it is unknown.
        seeds_needed: the number of seeds that would probably show a gain that is not shown yet; None if unknown.
    """

    worst: WorstCase
    gain: Interval | None = None
    cost: Interval | None = None
    seeds_needed: int | None = None

    @property
    def is_better(self) -> bool:
        """Whether the defence is shown to be better than plain averaging."""
        return self.gain is not None and self.gain.low > 0


@dataclass(frozen=True)
class Judgement:
    """The conclusion drawn from an attack matrix.

    Args:
        criterion: the metric by which defences are judged.
        verdicts: the verdict of each defence that was measured under all attacks.
        sentence: the conclusion in words.
        recommended: the defence to take, followed by those that can't be told apart from it; empty if there is none.
    """

    criterion: Criterion
    verdicts: Mapping[str, Verdict]
    sentence: str = ""
    recommended: tuple[str, ...] = ()


def summarize_advice(
    tables: Mapping[str, Row], free: str, plain: str, criterion: Criterion = ACCURACY
) -> dict[str, Any]:
    """Return the recommended defence and its cost, as a JSON-serializable dict; see `judge`.

    Keys:
        defence: the best of those that are shown to be better than plain averaging; null if none is recommended.
        equally_good: others that are shown to be better than plain averaging, and can't be told apart from it.
        worst: its mean worst case, in which the success of a backdoor counts as a loss of accuracy; or null.
        cost: what it loses without an attack, in comparison with plain averaging; or null.
        sentence: the same in words.
        metric: the name of the metric.
        higher_is_better: the metric's direction.
        defences: for each one, `worst`, its strongest `attack` with the `partition`, and `gain` and `cost` in
            comparison with plain averaging, each with `mean`, `low`, `high` and the confidence `level`, which holds
            for all gains together, and for each cost alone.
    """
    found = judge(tables, free, plain, criterion)
    best = found.verdicts[found.recommended[0]] if found.recommended else None
    return {
        "defence": found.recommended[0] if best else None,
        "equally_good": list(found.recommended[1:]),
        "worst": best.worst.mean if best else None,
        "cost": best.cost.mean if best and best.cost else None,
        "sentence": found.sentence,
        "metric": criterion.name,
        "higher_is_better": criterion.higher,
        "defences": {
            name: {
                "worst": each.worst.mean,
                **dict(zip(("partition", "attack"), each.worst.condition, strict=True)),
                "gain": _to_dict(each.gain),
                "cost": _to_dict(each.cost),
            }
            for name, each in found.verdicts.items()
        },
    }


def _to_dict(found: Interval | None) -> dict[str, float | None] | None:
    """Convert a confidence interval to a dict with its level, replacing non-finite values with None."""
    if found is None:
        return None
    return {key: value if isfinite(value) else None for key, value in asdict(found).items()} | {"level": LEVEL}


def judge(tables: Mapping[str, Row], free: str, plain: str, criterion: Criterion = ACCURACY) -> Judgement:
    """Compare each defence with plain averaging, and return the conclusion.

    Args:
        tables: the rows of each partition of the data.
        free: the name of the row without an attack.
        plain: the name of the column of plain averaging.
    """
    names = list_defences(tables)
    cases = {name: case for name in names if (case := find_worst_case(tables, name, free, criterion))}
    baselines = {key: each for key, rows in tables.items() if (each := criterion.scores(rows.get(free, {}).get(plain)))}
    if plain not in cases or not baselines:
        text = "Nothing is recommended: plain averaging could not be measured both with and without attacks."
        return Judgement(criterion, {name: Verdict(case) for name, case in cases.items()}, text)
    verdicts = {plain: Verdict(cases[plain])}
    pairs = _pairwise_differences({name: case.by_seed for name, case in cases.items()}, criterion)
    for name in [each for each in cases if each != plain]:
        clean = [{plain: each, name: criterion.scores(tables[key][free].get(name))} for key, each in baselines.items()]
        costs = [_pairwise_differences(each, criterion)[plain, name].interval for each in clean if each[name]]
        gain, cost = pairs[name, plain], max(costs, key=lambda each: each.mean, default=None)
        verdicts[name] = Verdict(cases[name], gain.interval, cost, gain.seeds_needed)
    ranked = dict(sorted(verdicts.items(), key=lambda each: -criterion.sign * each[1].worst.mean))
    found = Judgement(criterion, ranked)
    text, recommended = _conclude(found, tables, baselines, pairs, free, plain)
    if missing := [name for name in names if name not in cases]:
        text += f" Not judged, because some runs could not start: {_quote(missing)}."
    cells = [cell for rows in tables.values() for row in rows.values() for cell in row.values()]
    if not criterion.is_share and any(cell.get("triggered") is not None for cell in cells):
        text += f" The success of a backdoor does not count in {criterion.name}; see its own row."
    return replace(found, sentence=text, recommended=recommended)


def _pairwise_differences(
    scores: Mapping[str, Sequence[float]], criterion: Criterion
) -> dict[tuple[str, str], Difference]:
    """Return by how much the first defence of each pair is better; one seed gives infinite intervals."""
    values = {name: {k: criterion.sign * value for k, value in enumerate(each)} for name, each in scores.items()}
    found = differences(values) or [
        Difference(one, other, Interval(values[one][0] - values[other][0], -inf, inf), True)
        for one, other in combinations(values, 2)
    ]
    return {(each.one, each.other): each for pair in found for each in (pair, pair.reverse())}


def _conclude(
    found: Judgement,
    tables: Mapping[str, Row],
    baselines: Mapping[str, list[float]],
    pairs: Mapping[tuple[str, str], Difference],
    free: str,
    plain: str,
) -> tuple[str, tuple[str, ...]]:
    """Return the conclusion in words, and the recommended defences.

    Args:
        baselines: the scores of plain averaging without an attack, by partition.
        pairs: the differences of the defences' worst cases.
    """
    criterion, averaging = found.criterion, found.verdicts[plain].worst
    seeds, clean = (
        len(averaging.by_seed),
        fmean(baselines.get(averaging.condition[0]) or next(iter(baselines.values()))),
    )
    learned = criterion.sign * (clean - criterion.untrained)
    if learned <= 0:
        return (
            f"Nothing is recommended: even without an attack, plain averaging does not improve the untrained model's"
            f" {criterion.name} of {criterion.text(criterion.untrained)}."
        ), ()
    change = (
        f"its {criterion.name} is {criterion.text(clean)} without an attack, and"
        f" {_describe_worst_case(found, plain, tables)}"
    )
    harms = [
        criterion.sign * (fmean(scores) - fmean(attacked))
        for key, scores in baselines.items()
        for attack, row in tables[key].items()
        if attack != free and (attacked := criterion.scores(row.get(plain)))
    ]
    if max(harms, default=0) <= CLOSE * (1 if criterion.is_share else min(learned, abs(clean))):
        limit = f"{100 * CLOSE:g} {'points' if criterion.is_share else '%'}"
        return (
            f"No attack hurt plain averaging by more than {limit}{' with this one seed' * (seeds == 1)}: {change}."
            " So no defence is recommended; other attacks, or more attackers, may do more harm."
        ), ()
    others = [name for name in found.verdicts if name != plain]
    better = [name for name in others if found.verdicts[name].is_better]
    if not better:
        text = f"No defence is shown to be better than plain averaging: {change}."
        return text + (_describe_leader(found, others[0], tables) if others else " Add one with --defence."), ()
    best, verdict = better[0], found.verdicts[better[0]]
    kept = criterion.sign * (verdict.worst.mean - criterion.untrained)
    is_broken = learned - kept >= BROKEN * (1 if criterion.is_share else learned)
    if is_broken and kept < BROKEN * learned:
        return (
            f"No defence helps: the {criterion.name} of the best one, `{best}`, is"
            f" {_describe_worst_case(found, best, tables)};"
            f" the untrained model has {criterion.text(criterion.untrained)}. For plain averaging, {change}."
        ), ()
    equal = [name for name in better[1:] if not pairs[best, name].shown]
    text = (
        f"Take `{best}`: its {criterion.name} is {_describe_worst_case(found, best, tables)}. For plain averaging,"
        f" {change}."
        f" `{best}` is better by {format_difference(verdict.gain, criterion, in_words=True)}."
    ) + _describe_cost(found, best)
    if equal:
        verb = "is" if len(equal) == 1 else "are"
        text += f" {_quote(equal)} {verb} better than averaging, too, and can't be told apart from it by {seeds} seeds."
    if is_broken:
        text += " It limits the harm, but does not withstand all attacks."
    return text, (best, *equal)


def _describe_worst_case(found: Judgement, name: str, tables: Mapping[str, Row]) -> str:
    """Return a defence's worst case in words, with its strongest attack."""
    criterion, worst = found.criterion, found.verdicts[name].worst
    partition, attack = worst.condition
    cell = tables[partition][attack][name]
    text = f"{criterion.text(worst.mean)} at worst, under `{attack}`" + f" with {partition} data" * (len(tables) > 1)
    runs = list_runs(cell)
    if stopped := sum("stopped" in run for run in runs):
        return f"{text}, which stops {stopped} of {len(runs)} runs"
    if criterion.scores(cell) == criterion.values(cell):
        return text
    return f"{text}, " + ("whose success counts as a loss" if criterion.is_share else "which undoes all training")


def _describe_leader(found: Judgement, name: str, tables: Mapping[str, Row]) -> str:
    """Describe the best defence when it is not significantly better than plain averaging."""
    verdict = found.verdicts[name]
    seeds, text = (
        len(verdict.worst.by_seed),
        f" The best defence, `{name}`, has {_describe_worst_case(found, name, tables)}",
    )
    if seeds == 1:
        return f"{text}. One seed can't show a difference: try --seeds 3."
    if verdict.gain is None or verdict.gain.mean <= 0:
        return f"{text}, so none helps.{_describe_cost(found, name)}"
    lead = format_difference(verdict.gain, found.criterion, in_words=True)
    more = (
        f"--seeds {verdict.seeds_needed} would probably decide"
        if verdict.seeds_needed
        else "it is small relative to the variation between seeds"
    )
    return f"{text}. Its lead of {lead} may be luck; {more}.{_describe_cost(found, name)}"


def _describe_cost(found: Judgement, name: str) -> str:
    """Describe how much a defence loses against plain averaging when there is no attack."""
    cost = found.verdicts[name].cost
    if cost is None:
        return " What it costs without an attack could not be measured."
    if cost.mean <= 0:
        lead = format_difference(Interval(abs(cost.mean), -cost.high, -cost.low), found.criterion, in_words=True)
        return f" Without an attack, no cost is seen: it leads by {lead}."
    return f" Without an attack, it costs {format_difference(cost, found.criterion, in_words=True)}."


def format_difference(found: Interval | None, criterion: Criterion, *, in_words: bool = False) -> str:
    """Format a difference with its interval; `in_words` adds unit and level, for a sentence."""
    if found is None:
        return ""
    mean, low, high = (criterion.format_number(each + 0.0) for each in (found.mean, found.low, found.high))
    if not in_words:
        return f"{mean} [{low}, {high}]" if isfinite(found.low) else mean
    return f"{mean}{' points' * criterion.is_share} ({LEVEL_TEXT} interval: {low} to {high})"


def _quote(names: Sequence[str]) -> str:
    """Join the names with commas, each in backticks."""
    return ", ".join(f"`{name}`" for name in names)
