"""The server's half of the checks: a site has a finding if it differs from most of the others, or reports one."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import compress
from typing import NamedTuple

import numpy as np

from quorate.statistics import Answers, Arrays, Procedure, Query
from quorate.statistics.advice import name_event
from quorate.statistics.checks.query import ProfileCounts, Profiles, ProfileSums, Verdicts
from quorate.statistics.checks.verdicts import KINDS, is_checked, judge_site
from quorate.statistics.disclosure.answers.data_checks import LEAST_GROUP, ROW_FLAGS, is_kept, list_checked
from quorate.statistics.disclosure.answers.profiles import LEAST_PEOPLE
from quorate.statistics.regression.labels import list_names
from quorate.tasks.columns import normalize_name
from quorate.tasks.records import Schema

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


def check_data(schema: Schema, min_cell: int, keeps_results: bool = False) -> Procedure[list[Finding]]:
    """Return the findings on all columns and sites.

    Args:
        keeps_results: Whether the server does not ask for the sites' descriptions. Each site judges its own in that
            case, and also if one of them refuses to send it.
    """
    size = max(min_cell, LEAST_GROUP)
    if not keeps_results:
        descriptions = (yield Query(Profiles(schema).name, {})).by_site
        if not any(map(is_kept, descriptions.values())):
            return _list_findings(schema, _judge_in_pairs(schema, descriptions, size))
    counts = (yield Query(ProfileCounts(schema).name, {})).total["counts"]
    sums = (yield Query(ProfileSums(schema).name, {"counts": counts})).total
    verdicts = yield Query(Verdicts(schema).name, {"counts": counts, **sums, "size": np.array(float(size))})
    return _list_findings(schema, verdicts)


def _judge_in_pairs(schema: Schema, descriptions: Mapping[int, Arrays], size: int) -> Answers:
    """Compare each site's description with each other one; the result is like the answers to `Verdicts`."""
    checked = {site: own for site, own in sorted(descriptions.items()) if is_checked(own)}
    verdicts = dict(descriptions)
    listed = np.zeros(len(schema._listed))
    for site, own in checked.items():
        others = [each for other, each in checked.items() if other != site][:_MOST_COMPARED]
        verdicts[site] = judge_site(schema, own, others, size)
        listed += own["listed"]
    return Answers({"listed": listed}, verdicts)


def _list_findings(schema: Schema, verdicts: Answers) -> list[Finding]:
    checked = {site: own for site, own in sorted(verdicts.by_site.items()) if is_checked(own)}
    found = [Finding("unchecked", "", site) for site in verdicts.by_site if site not in checked]
    for index, column in enumerate(list_checked(schema)):
        known = {each.site for each in found if normalize_name(each.column) == normalize_name(column.name)}
        for site in checked.keys() - known:
            found += [Finding(kind, column.name, site) for kind in compress(KINDS, checked[site]["verdicts"][index])]
    for site, own in checked.items():
        found += [Finding(kind, "", site) for kind in compress(ROW_FLAGS, own["flags"]) if kind]
    for (name, value), sites in zip(schema._listed, verdicts.total["listed"], strict=True):
        if not sites:
            found += [Finding("unmatched", f"{name} = {value}", site) for site in checked]
    return found + [Finding("coded", schema.target.name, site) for site, own in checked.items() if own["coded"]]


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
            settings = {"event": name_event(schema)}
            warnings.append((_TEXTS | _OF_ALL_SITES)[kind].format(column=column, where=where, **settings))
    return warnings, notes
