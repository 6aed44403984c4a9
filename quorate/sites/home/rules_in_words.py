"""A site's rules as sentences, for people who have not written them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from quorate.core import units
from quorate.sites.home.rules import Rules


def sentences(rules: Rules) -> Iterator[str]:
    """Yield plain sentences that describe what the rules allow and forbid."""
    yield {
        "ask": "A person at this site approves each training before it begins.",
        "rules": "A training run that satisfies all rules starts automatically; nobody is asked.",
    }[rules.approve]
    if rules.similar_studies == "allow" or rules.min_cell == 1:
        yield "Studies may differ by single people, whose values the difference of their results can reveal."
    elif rules.limits_epsilon:
        yield "After a choice of rows has been refused, another one for the same table waits for a person's approval."
    else:
        yield (
            "A study always waits for a person's approval if it chooses other rows of a table than earlier studies, or"
            f" differs from them by fewer than {rules.min_cell} {rules.counted}."
        )
    yield f"Only these kinds of training are possible: {_join_names(rules.tasks)}."
    if rules.purposes:
        yield f"Each training has to be for one of these purposes: {_join_names(rules.purposes)}."
    else:
        yield "Trainings may have any purpose."
    yield (
        f"They may read {'these files' if rules.files else 'all files'} of the data"
        f" folder{_names_after_colon(rules.files)}."
    )
    if rules.columns:
        yield f"Of tables, they may use these columns: {_join_names(rules.columns)}."
    if rules.never:
        yield f"They may never use these columns: {_join_names(rules.never)}."
    if not rules.columns and not rules.never:
        yield "They may use all columns of tables."
    if rules.models is None:
        yield "They may download and use any pretrained model."
    elif rules.models:
        yield f"They may use these pretrained models: {_join_names(rules.models)}."
    else:
        yield "They may use no pretrained model."
    counted = f"people (told apart by the column {rules.person})" if rules.person else "rows"
    yield f"Each message has to rest on at least {rules.min_people} {counted}."
    yield (
        f"Its updates are added to those of other sites: a sum covers at least {rules.min_sites} sites, including this"
        " one."
    )
    if rules.secure_aggregation:
        yield "The server must not be able to read this site's own updates (secure aggregation)."
    else:
        yield "The server may read this site's own updates, from which data can sometimes be reconstructed."
    if rules.limits_epsilon:
        yield "No statistics leave this site, such as a regression's sums or a table of its people: they have no noise."
    else:
        yield f"Statistics about this site alone show no count below {rules.min_cell}, other than 0."
        yield (
            f"A regression needs {rules.people_per_term} people here for each term. At all sites together, it needs"
            f" {rules.min_cell} in each category, and none or {min(rules.min_pair, rules.min_cell)} in each pair of"
            " categories."
        )
        yield f"One person may make up at most {rules.max_leverage:.0%} of any combination of a model's columns."
        yield (
            "The server may work out this site's own part of a sum of statistics, with any small counts in it."
            if rules.site_sums
            else "The server must not be able to work out this site's own part of a sum of statistics."
        )
    if rules.members is None:
        yield "The server is trusted to name the other sites: their public keys are not pinned."
    else:
        yield f"Secure aggregation accepts only sites with these public keys: {_join_names(rules.members)}."
    yield from _describe_columns(rules)
    if rules.auditors:
        yield f"Auditors with these public keys may read this site's own updates: {_join_names(rules.auditors)}."
    if rules.encrypted_rows:
        yield (
            "This site's rows may be sent to the server, encrypted (encrypted proofs). The server can read them, and"
            " this site's updates, if the one site that holds the keys helps it."
        )
    for limit, during in (
        (rules.epsilon_total, "All trainings together"),
        (rules.epsilon_year, "The trainings of the last 365 days"),
    ):
        if limit is not None:
            yield f"{during} may reveal an epsilon of {limit:g} at most (differential privacy, delta {rules.delta:g})."
    if not rules.limits_epsilon:
        yield "Trainings may begin without differential privacy: no limit is set for epsilon."
    elif rules.trust_server_noise:
        yield "Where a recipe leaves the noise to the server, this site trusts the server to add it."
    else:
        yield "Only noise that the sites add themselves counts: the server is not trusted to add it."
    yield (
        "No code of others runs here." if not rules.code else f"{len(rules.code)} checked files with code may run here."
    )
    if rules.hours is not None:
        yield f"This site takes part at these hours only: {rules.hours}."
    if rules.until is not None:
        yield f"No training runs here after {rules.until}."
    if rules.cpu < 1:
        yield f"Trainings use at most {rules.cpu:.0%} of this machine's processors."
    if rules.device not in (None, "cpu"):
        yield f"Trainings may compute on this machine's GPU ({rules.device})."
    if rules.threads > 1:
        yield f"A training computes with {rules.threads} threads."
    if rules.line is not None:
        yield f"They send and receive at most {units.size(rules.line)} per second."


def _describe_columns(rules: Rules) -> Iterator[str]:
    """Yield the sentences on what allowed columns may be used for."""
    if rules.max_levels < 1 and rules.min_cell > 1:
        yield f"A column with more than {100 * rules.max_levels:g} values for 100 {rules.counted} gives no categories."
    if rules.limits_epsilon and rules.exact_counts:
        yield f"The server may count rows by these columns without noise: {_join_names(rules.exact_counts)}."


def _join_names(names: Sequence[str]) -> str:
    return ", ".join(names)


def _names_after_colon(names: Sequence[str]) -> str:
    """Return ": a, b" for a list of names; "" if it is empty."""
    return f": {_join_names(names)}" if names else ""
