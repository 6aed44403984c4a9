"""The server's half of the checks: a site has a finding if it differs from most of the others, or reports one."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import compress
from typing import NamedTuple

import numpy as np

from quorate.statistics import Answers, Arrays, Procedure, Query
from quorate.statistics.checks.query import ProfileCounts, Profiles, ProfileSums, Verdicts
from quorate.statistics.checks.verdicts import CERTAIN, DIFFERENCES, KINDS, find_reversed, is_checked, judge_site
from quorate.statistics.disclosure.answers.data_checks import LEAST_GROUP, ROW_FLAGS, is_kept, list_checked
from quorate.statistics.inputs.design import Design
from quorate.tasks.records import Floats, Schema

_MOST_COMPARED = 20  # other sites
_LEAST_CLUSTERS = 5  # fewer sites are compared as they are, and not as a sample of sites


class Finding(NamedTuple):
    """Something that may be wrong with a column at a site.

    Args:
        kind: One of `KINDS` or `ROW_FLAGS`, or "unchecked", "unmatched", "coded", "reversed" or "left out".
        is_located: False if the sums show that sites differ, but not whether this is one of the few that deviate.
        cause: The whole text of a finding of the screening, which concerns no single site.
    """

    kind: str
    column: str
    site: int
    is_located: bool = True
    cause: str = ""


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


def drop_harmless(findings: Sequence[Finding], design: Design) -> list[Finding]:
    """Return the findings without those on single values at a site that can't harm this model.

    A plan has columns that a model doesn't use. A predictor of whole sites is harmless if they are few or have
    intercepts.
    """
    if design._matrix is not None:
        used = design._matrix.indices.values()
        unused = [each.name for index, each in enumerate(design.schema.predictors) if index not in used]
        findings = [
            each for each in findings if each.kind not in ("constant", "site level") or each.column not in unused
        ]
    has_intercepts = design.settings.site_effects or design.family == "cox"
    has_intercepts |= any(
        len(each.categories) >= design.sites and any(found[:2] == ("site level", each.name) for found in findings)
        for each in design.schema.predictors
    )
    is_harmless = has_intercepts or design.sites < _LEAST_CLUSTERS
    return [each for each in findings if not (is_harmless and each.kind == "site level")]


def _judge_in_pairs(schema: Schema, descriptions: Mapping[int, Arrays], size: int) -> Answers:
    """Compare each site's description with each other one; the result is like the answers to `Verdicts`."""
    checked = {site: own for site, own in sorted(descriptions.items()) if is_checked(own)}
    verdicts = {}
    for site, own in descriptions.items():
        others = [each for other, each in checked.items() if other != site]
        directions = np.array([each["directions"] for each in others]).reshape(-1, *own["directions"].shape)
        votes = np.isfinite(directions).sum(axis=0), np.nansum(directions, axis=0), np.nansum(directions**2, axis=0)
        verdicts[site] = judge_site(
            schema, own, others[:_MOST_COMPARED], size, find_reversed(own["directions"], *votes)
        )
    listed = sum((np.nan_to_num(own["listed"]) for own in descriptions.values()), np.zeros(len(schema._listed)))
    return Answers({"listed": listed}, verdicts)


def _list_findings(schema: Schema, verdicts: Answers) -> list[Finding]:
    sites = dict(sorted(verdicts.by_site.items()))
    checked = {site: own for site, own in sites.items() if is_checked(own)}
    found = [Finding("unchecked", "", site) for site in sites if site not in checked]
    for index, column in enumerate(list_checked(schema)):
        found += _locate(column.name, {site: own["verdicts"][index] for site, own in sites.items()})
    for site, own in checked.items():
        found += [Finding(kind, "", site) for kind in compress(ROW_FLAGS, own["flags"])]
    for (name, value), count in zip(schema._listed, verdicts.total["listed"], strict=True):
        if not count and len(checked) == len(sites):
            found += [Finding("unmatched", f"{name} = {value}", site) for site in checked]
    found += [Finding("coded", schema.target.name, site) for site, own in checked.items() if own["coded"]]
    return list(dict.fromkeys(found))  # a column may have several roles


def _locate(column: str, verdicts: Mapping[int, Floats]) -> list[Finding]:
    """Return the findings on a column, given each site's verdicts (`KINDS`,).

    A site that deviates also makes the others suspect themselves. So suspicions count only if no site is certain.
    """
    found = [
        Finding(kind, column, site, bool(verdict == CERTAIN))
        for site, own in verdicts.items()
        for kind, verdict in zip(KINDS, own, strict=True)
        if verdict > 0
    ]
    if any(each.is_located and each.kind in DIFFERENCES for each in found):
        return [each for each in found if each.is_located]
    return found
