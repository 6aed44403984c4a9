"""The server's half of the checks: a site has a finding if it differs from most of the others, or reports one."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from quorate.statistics import Arrays, Procedure, Query
from quorate.statistics.advice import name_event, name_person
from quorate.statistics.checks.query import Profiles
from quorate.statistics.disclosure.answers.data_checks import LEAST_GROUP, ROW_FLAGS, Checked, list_checked
from quorate.statistics.disclosure.answers.profiles import LEAST_PEOPLE, Profile
from quorate.statistics.regression.labels import list_names
from quorate.tasks.columns import normalize_name
from quorate.tasks.records import Floats, Schema

_FACTOR = 1.8  # 2.2 pounds are a kilogram
_FACTOR_OF_TIMES = 3.5  # follow-up differs between sites; 4.3 weeks are a month
_CERTAIN = 3.5  # standard errors
_MOST_COMPARED = 20  # other sites

_CONVERT = "If the unit differs, write the exact conversion as `factor` in site.toml."
_MAP = "If the same things are coded differently, map them with `values` in site.toml."
_TEXTS = {
    "unit": "`{column}` is written with another unit {where}. " + _CONVERT,
    "larger": "`{column}` has a different scale {where}: its values are much larger than elsewhere. " + _CONVERT,
    "smaller": "`{column}` has a different scale {where}: its values are much smaller than elsewhere. " + _CONVERT,
    "range": "`{column}` has a range {where} that hardly overlaps with the others'. Check its unit and definition.",
    "codes": "`{column}` has other codes or categories {where} than elsewhere, or hardly any rows in one. " + _MAP,
    "frequencies": "`{column}` has very different frequencies {where}. If codes are swapped, map them in site.toml.",
    "constant": "`{column}` has nearly a single value {where}, but varies elsewhere. Check how it was exported.",
    "sentinel": (
        "`{column}` has a frequent value far from the others {where}. If it stands for a missing value, as 0 or 999"
        " may, list it as `missing` in site.toml."
    ),
    "missing": "`{column}` is missing much more often {where} than elsewhere, which can bias the estimates.",
    "no outcome": (
        "The outcome `{column}` is missing in many rows {where}. They are left out, which can bias the estimates. If a"
        " blank means that there was no event, all these rows are lost: fill them in."
    ),
    "selective": (
        "`{column}` is missing much more often with one outcome {where}, as when censored rows have no time. These rows"
        " are left out, which can bias the estimates."
    ),
    "leak": "`{column}` may give the outcome away {where}. If it is known only afterwards, leave it out.",
    "blank groups": "The `group` is blank in some rows {where}. Each of them counts as a person of its own.",
    "repeated ids": (
        "A column that seems to identify people repeats {where}. If people have several rows, intervals are too narrow:"
        " name that column as {person}."
    ),
    "duplicates": "Many rows equal another one {where}. If they were exported twice, intervals are too narrow.",
    "overlaps": "Periods of one `group` overlap {where}. If it is one person, that time at risk counts twice.",
}
_OF_ALL_SITES = {
    "unmatched": "`rows` lists `{column}`, which no or very few rows have {where}. Check its spelling, or its label.",
    "coded": "`{column}` has few values {where}, and counts as a number. If they are codes, name one as {event}.",
}


class Finding(NamedTuple):
    """Something that may be wrong with a column at a site; `kind` is "unchecked" or a key of the texts."""

    kind: str
    column: str
    site: int


class _Described(NamedTuple):
    profile: Profile
    shares: Floats


def check_data(schema: Schema, min_cell: int) -> Procedure[list[Finding]]:
    """Return the findings on all columns and sites."""
    answers = (yield Query(Profiles(schema).name, {})).by_site
    checked = {site: own for site, own in sorted(answers.items()) if np.isfinite(own["flags"]).all()}
    found = [Finding("unchecked", "", site) for site in answers if site not in checked]
    for index, column in enumerate(list_checked(schema)):
        described = {site: _read(own, index) for site, own in checked.items()}
        known = {each.site for each in found if normalize_name(each.column) == normalize_name(column.name)}
        for site in described.keys() - known:
            others = [each for other, each in described.items() if other != site][:_MOST_COMPARED]
            kinds = _judge(column, described[site], others, max(min_cell, LEAST_GROUP))
            found += [Finding(kind, column.name, site) for kind in kinds]
    for site, own in checked.items():
        found += [Finding(kind, "", site) for kind, flag in zip(ROW_FLAGS, own["flags"], strict=True) if flag]
    for index, (name, value) in enumerate(schema._listed):
        if not any(own["listed"][index] for own in checked.values()):
            found += [Finding("unmatched", f"{name} = {value}", site) for site in checked]
    for site, own in checked.items():
        target = _read(own, 0).profile
        if target.lowest_code % 1 > 0 or target.highest_code % 1 > 0:
            found.append(Finding("coded", schema.target.name, site))
    return found


def _read(own: Arrays, index: int) -> _Described:
    return _Described(Profile(*own["profiles"][index].tolist()), own["shares"][index])


def _judge(column: Checked, own: _Described, others: Sequence[_Described], size: int) -> Iterator[str]:
    """Yield the kinds of a site's findings on one column."""
    profile = own.profile
    compared = [each for each in others if each.profile.people > 0 and profile.people > 0]
    differences = Counter(filter(None, (_compare(column, own, each, size) for each in compared)))
    if profile.sentinel == 1:
        yield "sentinel"
    elif 2 * differences.total() > len(compared):
        yield max(_TEXTS, key=differences.__getitem__)
    if profile.selective == 1:
        yield "selective"
    elif column.role == "target" and profile.missing >= 0.1:
        yield "no outcome"
    elif 2 * sum(profile.missing - each.profile.missing > 0.25 for each in others) > len(others):
        yield "missing"
    if profile.leak == 1:
        yield "leak"


def _compare(column: Checked, own: _Described, other: _Described, size: int) -> str:
    """Return how a site's values differ from another's; "" if they don't. Comparisons with NaN are false."""
    mine, theirs = own.profile, other.profile
    expected = 4 * size  # so many people are not rare by chance
    if abs(mine.unit - theirs.unit) > 0:
        return "unit"
    if mine.varying == 0 and theirs.varying * mine.people >= expected:
        return "constant"
    if theirs.varying == 0 and mine.varying * theirs.people >= expected:
        return ""
    for has, lacks in ((own, other), (other, own)):
        if ((lacks.shares == 0) & (has.shares >= 0.1) & (has.shares * lacks.profile.people >= expected)).any():
            return "codes"
    if (mine.lowest_code - theirs.lowest_code) * (mine.highest_code - theirs.highest_code) > 0:
        return "codes"
    gaps = np.abs(np.append(own.shares - other.shares, mine.at_highest - theirs.at_highest))
    if (gaps > max(0.35, _CERTAIN / 2 * math.sqrt(1 / mine.people + 1 / theirs.people))).any():
        return "frequencies"
    factor = _FACTOR_OF_TIMES if column.role in ("time", "entry") else _FACTOR
    limit = max(math.log(factor), _CERTAIN * math.hypot(mine.uncertainty, theirs.uncertainty))
    if abs(mine.magnitude - theirs.magnitude) > limit:
        return "larger" if mine.magnitude > theirs.magnitude else "smaller"
    is_of_site = mine.varying == theirs.varying == 0
    return "range" if not is_of_site and (mine.low > theirs.high or theirs.low > mine.high) else ""


def word_findings(findings: Sequence[Finding], names: Mapping[int, str], schema: Schema) -> tuple[list[str], list[str]]:
    """Return a warning for each column and kind of finding, and a note on the sites that were not checked."""
    sites = dict[tuple[str, str], list[str]]()
    for each in findings:
        sites.setdefault((each.column, each.kind), []).append(names.get(each.site, f"client {each.site}"))
    warnings = []
    notes = []
    for (column, kind), listed in sorted(sites.items()):
        where = f"at site{'s' * (len(listed) > 1)} {list_names(sorted(listed))}"
        if kind == "unchecked":
            notes.append(f"The data were not checked {where}: that needs {LEAST_PEOPLE} people, and `compare_data`.")
        else:
            settings = {"person": name_person(schema), "event": name_event(schema)}
            warnings.append((_TEXTS | _OF_ALL_SITES)[kind].format(column=column, where=where, **settings))
    return warnings, notes
