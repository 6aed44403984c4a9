"""An experiment's conclusions in words: the headline, a verdict on each variant, and notes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import dropwhile

from quorate.analyses.experiments.experiment import Experiment, Row
from quorate.analyses.experiments.measure import COSTS
from quorate.analyses.experiments.statistics import SEED_COUNTS
from quorate.analyses.experiments.trials import TRIALS
from quorate.analyses.experiments.variants import format_value

_NAMED = 4  # variants in one list of a sentence, at most


def headline(found: Experiment) -> str:
    """Return the result in a few sentences: which variants are worse than the best, and which can't be told apart."""
    return " ".join(summarize(found))


def summarize(found: Experiment) -> list[str]:
    """Return the headline as a list of sentences, to be printed one per line."""
    first, *more = _compare_with_best(found)
    caveats = [*_warn_of_selection(found), *_warn_of_test_data(found)]
    verdict_with_caveat = " ".join([first, *caveats])  # one line, so that nobody quotes half of it
    return [verdict_with_caveat, *more, *_suggest_seeds(found), *_describe_missing(found)]


def _compare_with_best(found: Experiment) -> Iterator[str]:
    """Yield sentences that name the best variant, and say which variants are significantly worse."""
    title = found.measure.title
    if not found.values:
        yield f"No variant has a {title} for all of its runs."
        return
    best, *others = (row.name for row in found.ranking if row.name in found.values)
    mean = _format_mean(found, best)
    worse = [name for name in others if found.beaten_by(name)]
    unsure = [name for name in others if name not in worse]
    if not others:
        yield f"{best}: the {title} is {mean}."
    elif not found.differences:
        first = [name for name in (best, *others) if found.intervals[name].mean == found.intervals[best].mean]
        who = f"{best} comes" if len(first) == 1 else f"{_join_names(first)} come"
        yield f"{who} first, with one run each: luck may decide. `--seeds 5` tests the differences."
    elif not unsure:
        whom = others[0] if len(others) == 1 else "both others" if len(others) == 2 else f"all {len(others)} others"
        yield f"{best} is better than {whom}: its mean {title} is {mean}."
    elif all(found.values[name] == found.values[best] for name in others):
        yield f"No difference shown: {_join_names([best, *others])} have the same {title} with every seed, mean {mean}."
    elif len(others) == 1:
        yield f"No difference shown: {best} has a mean {title} of {mean}, {others[0]} {_format_mean(found, others[0])}."
    else:
        yield f"{'' if worse else 'No difference shown: '}{best} has the best mean {title}, {mean}."
        for words, names in (("Worse", worse), ("Can't be told apart from the best", unsure)):
            if names:
                yield f"{words}: {_join_names([f'{name} ({_format_mean(found, name)})' for name in names])}."


def _warn_of_selection(found: Experiment) -> Iterator[str]:
    """Yield a warning if early stopping selected any variant's model on the test data."""
    if selected := [row.name for row in found.rows if row.selected_on_test]:
        yield (
            f"Not a fair test: early stopping selected the models of {_join_names(selected)} on the test data, which"
            " makes their results too good."
        )


def _warn_of_test_data(found: Experiment) -> Iterator[str]:
    """Yield a warning if any variant's test targets differ from the best variant's for the same seed."""
    if not found.values or (found.measure.name in COSTS and found.measure.target is None):
        return
    best, *rows = (row for row in found.ranking if row.name in found.values)
    others = [
        row.name
        for row in rows
        if any(
            len({each.test_targets, best.outcomes[seed].test_targets} - {""}) > 1 for seed, each in row.outcomes.items()
        )
    ]
    if others:
        yield (
            f"Not a fair test: the test data of {_join_names(others)} have different targets than those of {best.name}."
        )


def _suggest_seeds(found: Experiment) -> Iterator[str]:
    """Yield sentences on how many seeds would separate the best variant from those statistically tied with it."""
    if not found.differences:
        return
    best = found.ranking[0].name
    needed, coarse, close = dict[str, int](), list[str](), list[str]()
    for name in (row.name for row in found.ranking[1:]):
        difference = found.against(name, best)
        if difference is None or found.beaten_by(name):
            continue
        if difference.seeds_needed:
            needed[name] = difference.seeds_needed
        elif difference.unresolved:
            coarse.append(name)
        elif found.values[name] != found.values[best]:
            close.append(name)

    def format_for_clause(names: Sequence[str]) -> str:
        """Return " for NAMES", or "" if only two variants are compared."""
        return "" if len(found.values) == 2 else f" for {_join_names(names)}"

    if needed:
        counts = sorted(set(needed.values()))
        first, *later = (
            (count, format_for_clause([name for name in needed if needed[name] == count])) for count in counts
        )
        rest = "".join(f"; about {count}{names}" for count, names in later[: _NAMED - 1])
        yield f"If the means hold, about {first[0]} seeds would decide{first[1]}{rest}."
    if close:
        most = max(SEED_COUNTS[-1], found.seeds)
        yield f"With so small a difference, even {most} seeds would not decide{format_for_clause(close)}."
    if coarse:
        yield (
            f"More seeds would not decide{format_for_clause(coarse)}: the difference is within one interval between"
            " evaluations. Set a smaller `evaluate` in [record]."
        )


def _describe_missing(found: Experiment) -> Iterator[str]:
    """Yield a sentence that lists the variants excluded because some of their runs have no value."""
    missing = [f"{row.name} ({_count_missing(found, row)})" for row in found.rows if row.name not in found.values]
    if missing:
        yield f"Not compared: {_join_names(missing)}."


def _count_missing(found: Experiment, row: Row) -> str:
    """Describe how many of a variant's runs have no value, and why."""
    total, failed = len(row.outcomes), len(row.failures)
    without = sum(found.measure.value(each) is None for each in row.outcomes.values()) - failed
    why = "have no finite value" if found.measure.target is None else "never reached the target"
    return ", ".join(f"{count} of {total} runs {text}" for count, text in ((failed, "failed"), (without, why)) if count)


def _format_mean(found: Experiment, name: str) -> str:
    """Format the named variant's mean value of the experiment's metric."""
    return found.measure.text(found.intervals[name].mean)


def _join_names(names: Sequence[str]) -> str:
    """Join variant names as "a, b and c", shortening long lists and using ";" if a name contains a comma."""
    shown = [*names] if len(names) <= _NAMED else [*names[: _NAMED - 1], f"{len(names) - _NAMED + 1} more"]
    separator = "; " if any("," in name for name in shown) else ", "
    return " and ".join(filter(None, [separator.join(shown[:-1]), shown[-1]]))


def verdict(found: Experiment, row: Row) -> str:
    """Return a short label for how a variant compares with the best one, such as "worse"."""
    if row.name not in found.values:
        return "not comparable"
    best = found.ranking[0].name
    if row.name == best:
        return "best mean" if len(found.values) > 1 else ""
    if not found.differences:
        return ""
    return "worse" if found.beaten_by(row.name) else "no difference shown"


def notes(found: Experiment) -> Iterator[str]:
    """Yield the footnotes of the results table: tuned settings, failed runs and statistical caveats."""
    best = found.ranking[0].name
    for row in found.rows:
        if row.tuned:
            chosen = ", ".join(f"{key} = {format_value(value)}" for key, value in row.tuned.items())
            yield f"{row.name}: {chosen}, chosen on validation data"
        yield from (f"{row.name}: {line}" for line in row.notes)
        if row.variant.left_out:
            yield f"{row.name}: without {', '.join(row.variant.left_out)}, which it does not use"
        if row.failures:
            yield f"{row.name}: {len(row.failures)} of {len(row.outcomes)} runs failed, the first: {row.failures[0]}"
        if row.name not in found.values:
            known = [value for each in row.outcomes.values() if (value := found.measure.value(each)) is not None]
            if known:
                spread = " to ".join(dict.fromkeys(found.measure.text(each) for each in (min(known), max(known))))
                yield (
                    f"{row.name}: no mean, since averaging only the runs with a value ({spread}) would be too"
                    " optimistic"
                )
        elif (better := found.beaten_by(row.name)) and best not in better:
            yield f"{row.name}: shown to be worse than {better[0]}, so it is not the best"
        elif found.differences and row.name != best and found.values[row.name] == found.values[best]:
            yield f"{row.name}: the same value as {best} with every seed"
    behind = dropwhile(lambda name: not found.beaten_by(name), (row.name for row in found.ranking))
    if noisy := [name for name in behind if name in found.values and not found.beaten_by(name)]:
        yield f"{_join_names(noisy)}: undecided despite a poor mean, because the results vary more between seeds"
    constant = [name for name, each in found.values.items() if len(each) > 1 and len(set(each.values())) == 1]
    if constant:
        yield (
            f"{_join_names(constant)}: all {found.seeds} seeds gave the same value; a rare different outcome could have"
            " been missed"
        )
    if found.seeds > 1 and any(row.variant.source.has_fixed_weights for row in found.rows):
        yield (
            "all seeds begin with the weights of the given module, so the result holds for these weights only;"
            " give a class or a function that builds the model to vary them"
        )
    if any(found.gaps.values()):
        gap = found.measure.text(max(found.gaps.values()))
        yield f"the target is only checked at evaluations, so a mean may be too large by up to {gap}"


def describe_reuse(found: Experiment) -> Iterator[str]:
    """Yield lines on the runs that were taken from the cache, and on those that can't be cached."""
    runs = list({each.folder: each for row in found.rows for each in row.outcomes.values()}.values())
    tuning = list({each.folder: each for row in found.rows for each in row.tuning_runs}.values())
    counts = [
        f"{sum(each.reused for each in own)} of {len(own)} {kind}"
        for own, kind in ((runs, "runs"), (tuning, "tuning runs"))
        if any(each.reused for each in own)
    ]
    if counts:
        yield f"reused {' and '.join(counts)} from `{TRIALS}`; --fresh (in Python, fresh=True) repeats them"
    for reason, count in Counter(each.unidentified for each in (*runs, *tuning) if each.unidentified).items():
        yield f"{count} of {len(runs) + len(tuning)} runs are not cached: {reason}"
