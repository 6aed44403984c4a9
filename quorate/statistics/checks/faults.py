"""Words the findings of the checks, and decides which of them stop a study.

A *fault* is a finding that a setting or a corrected table could mend, and that would otherwise make the estimates
wrong. It stops the study unless `accept` in [study] lists it. The other findings are limits of the data.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence

from quorate.core.errors import DataError
from quorate.core.warning_kinds import DataLimit, WarningText
from quorate.statistics.advice import name_event
from quorate.statistics.checks.findings import Finding
from quorate.statistics.disclosure.answers.profiles import LEAST_PEOPLE
from quorate.statistics.regression.labels import list_names
from quorate.tasks.data_gate.column_settings import toml_key
from quorate.tasks.records import Schema

_CONVERT = "If the unit differs, write factor = ... below {section}."
_SWAP = "If codes are swapped, map them with {values} below {section}."
_FAULTS = {
    "unit": (
        '`{column}` has another unit {where} than elsewhere. Write unit = "..." with the unit of the others below'
        " {section}, and for an unknown conversion also factor = ... there."
    ),
    "larger": "`{column}` has a different scale {where}: its values are much larger than elsewhere. " + _CONVERT,
    "smaller": "`{column}` has a different scale {where}: its values are much smaller than elsewhere. " + _CONVERT,
    "range": "`{column}` has a range {where} that hardly overlaps with the others'. Check its unit and definition.",
    "codes": (
        "`{column}` has other codes or categories {where} than elsewhere. If the same things are coded differently, map"
        " them with {values} below {section}."
    ),
    "frequencies": "The codes of `{column}` have each other's frequencies {where}. " + _SWAP,
    "direction": (
        "`{column}` goes with the outcome in the opposite direction {where} than elsewhere, as if its codes or those of"
        " the outcome were swapped. " + _SWAP + " The outcome has a section of its own."
    ),
    "reversed": "The model of all sites predicts `{column}` worse than chance {where}. " + _SWAP,
    "constant": "`{column}` has nearly a single value {where}, but varies elsewhere. Check how it was exported.",
    "far value": (
        "`{column}` has a value far from the others {where}. If it stands for a missing value, as 0, -1 or 999 may,"
        " list it as missing = [...] below {section}."
    ),
    "blank outcome": (
        "The outcome `{column}` is blank in many rows {where}, and the others all have an event. If a blank means that"
        " there was no event, fill these cells in."
    ),
    "selective": (
        "`{column}` is missing much more often with one outcome {where}, as when censored rows have no time. Without"
        " these rows, the estimates would be biased: fill the values in, or leave the column out."
    ),
    "site level": (
        "`{column}` has a single value at each site. If the rows of a site have similar outcomes, intervals would be"
        ' too narrow. Write group = "..." in [task], with a column that names the site in each row.'
    ),
    "left out": "{cause}",
    "duplicates": "Many rows equal another one {where}. If they were exported twice, remove the copies.",
    "overlaps": "Periods of one `group` overlap {where}. If it is one person, correct them, or that time counts twice.",
    "unmatched": "`rows` lists `{column}`, which no or very few rows have {where}. Check its spelling, or its label.",
    "coded": "`{column}` has few values {where}, and counts as a number. If they are codes, name one as {event}.",
}
_LIMITS = {
    "missing": "`{column}` is missing much more often {where} than elsewhere, which can bias the estimates.",
    "no outcome": "The outcome `{column}` is missing in many rows {where}, which can bias the estimates.",
    "blank groups": "The `group` is blank in some rows {where}. Each of them counts as a person of its own.",
    "leak": "`{column}` may give the outcome away {where}. If it is known only afterwards, leave it out.",
}


def list_faults(findings: Sequence[Finding], accepted: Collection[str]) -> list[Finding]:
    """Return the findings that stop a study, given `accept` in [study]."""
    return [each for each in findings if each.kind in _FAULTS and _name_fault(each) not in accepted]


def build_error(
    faults: Sequence[Finding], accepted: Sequence[str], names: Mapping[int, str], schema: Schema
) -> DataError:
    """Return the error of a study that has stopped, with the remedy of each fault and the line that accepts them."""
    lines = _describe(faults, names, schema)
    entries = json.dumps(list(dict.fromkeys([*accepted, *map(_name_fault, faults)])), ensure_ascii=False)
    problem = "\n".join(["the study has stopped because of its data:", *lines])
    return DataError(problem, f"if the data are right, and you want this model, write accept = {entries} in [study]")


def word_findings(
    findings: Sequence[Finding], accepted: Collection[str], names: Mapping[int, str], schema: Schema
) -> tuple[list[WarningText], list[str]]:
    """Return the warnings of a study that has not stopped, and notes on what was accepted or not checked."""
    faults = list_faults(findings, accepted)  # a run of version 0.9 or earlier does not stop
    warnings = _describe([each for each in findings if each.kind in _LIMITS or each in faults], names, schema)
    notes = []
    if waived := sorted({_name_fault(each) for each in findings if each.kind in _FAULTS and each not in faults}):
        notes.append(f"The recipe accepts these findings of the checks as real: {list_names(waived)}.")
    if unchecked := [each for each in findings if each.kind == "unchecked"]:
        where = _name_sites(unchecked, names)
        notes.append(f"The data were not compared {where}: that needs {LEAST_PEOPLE} people, and `compare_data`.")
    return warnings, notes


def _name_fault(finding: Finding) -> str:
    """Return the entry of `accept` for a finding."""
    kind = "scale" if finding.kind in ("larger", "smaller") else finding.kind
    return f"{finding.column}: {kind}" if finding.column else kind


def _describe(findings: Sequence[Finding], names: Mapping[int, str], schema: Schema) -> list[WarningText]:
    """Return a text for each column and kind of finding."""
    groups = dict[tuple[str, str], list[Finding]]()
    for each in findings:
        groups.setdefault((each.column, each.kind), []).append(each)
    texts = list[WarningText]()
    for (column, kind), group in sorted(groups.items()):
        text = (_FAULTS | _LIMITS)[kind].format(
            column=column,
            cause=group[0].cause,
            where=_name_sites(group, names),
            section=f"[columns.{toml_key(column)}] in that site's site.toml",
            values="values = {...}",
            event=name_event(schema),
        )
        texts.append(DataLimit(text))
    return texts


def _name_sites(findings: Sequence[Finding], names: Mapping[int, str]) -> str:
    sites = sorted({names.get(each.site, f"client {each.site}") for each in findings if each.is_located})
    return f"at site{'s' * (len(sites) > 1)} {list_names(sites)}" if sites else "at some sites"
