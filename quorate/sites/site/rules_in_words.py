"""A site's rules as sentences, for people who have not written them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from quorate.core import units
from quorate.sites.site.rules import Rules


def sentences(rules: Rules) -> Iterator[str]:
    """Yield what the rules allow and forbid, a sentence for each."""
    yield {
        "ask": "A person at this site approves each training before it begins.",
        "rules": "A training that keeps all rules begins by itself; nobody is asked.",
    }[rules.approve]
    yield f"Only these kinds of training are possible: {_listed(rules.tasks)}."
    if rules.purposes:
        yield f"Each training has to be for one of these purposes: {_listed(rules.purposes)}."
    else:
        yield "Trainings may have any purpose."
    yield f"They may read {'these files' if rules.files else 'all files'} of the data folder{_named(rules.files)}."
    if rules.columns:
        yield f"Of tables, they may use these columns: {_listed(rules.columns)}."
    if rules.never:
        yield f"They may never use these columns: {_listed(rules.never)}."
    if not rules.columns and not rules.never:
        yield "They may use all columns of tables."
    counted = f"people (told apart by the column {rules.person})" if rules.person else "rows"
    yield f"This site's data need at least {rules.min_people} {counted}."
    yield f"Its updates are added to those of others: of at least {rules.min_sites} sites, with this one."
    if rules.secure_aggregation:
        yield "The server must not be able to read this site's own updates (secure aggregation)."
    else:
        yield "The server may read this site's own updates, from which data can sometimes be reconstructed."
    for limit, during in ((rules.epsilon_total, "All trainings together"), (rules.epsilon_year, "Those of 365 days")):
        if limit is not None:
            yield f"{during} may reveal an epsilon of {limit:g} at most (differential privacy)."
    if rules.epsilon_total is None and rules.epsilon_year is None:
        yield "Trainings may begin without differential privacy: no limit is set for epsilon."
    yield (
        "No code of others runs here." if not rules.code else f"{len(rules.code)} checked files with code may run here."
    )
    if rules.hours is not None:
        yield f"This site takes part at these hours only: {rules.hours}."
    if rules.until is not None:
        yield f"No training begins after {rules.until}."
    if rules.cpu < 1:
        yield f"Trainings use at most {rules.cpu:.0%} of this machine's processors."
    if rules.line is not None:
        yield f"They send and receive at most {units.size(rules.line)} per second."


def _listed(names: Sequence[str]) -> str:
    return ", ".join(names)


def _named(names: Sequence[str]) -> str:
    return f": {_listed(names)}" if names else ""
