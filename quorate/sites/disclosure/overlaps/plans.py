"""What the studies of one plan must have in common, so that a site need not compare them with each other."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from pathlib import Path

from quorate.sites.disclosure.overlaps.findings import Finding, hash_json
from quorate.sites.disclosure.overlaps.memory import Memory
from quorate.sites.home.plan_approvals import read_approval
from quorate.sites.home.rules import RuleBroken
from quorate.statistics.inputs.recoding import Recoding
from quorate.tasks.columns import normalize_name
from quorate.tasks.data_gate import DataGate
from quorate.tasks.disclosure.tables.plan import AnalysisPlan
from quorate.tasks.records import Integers, Schema


def identify_reading(plan: AnalysisPlan, data: DataGate) -> str:
    """Return a hash of a plan, its files and their `site.toml`. After any of these changes, studies are compared."""
    mappings = {repr(each.described) for each in data._column_rules.values()}
    return hashlib.sha256(repr((plan.id, sorted(data.files.values()), sorted(mappings))).encode()).hexdigest()[:32]


def require_approval(home: Path, plan: AnalysisPlan) -> None:
    """Raise `RuleBroken` if the operator has withdrawn the approval of a plan."""
    if read_approval(home, plan.id) is None:
        raise RuleBroken("`approve`: a person at this site has withdrawn the approval of the analysis plan")


def compare_facts(memory: Memory, reading: str, facts: Mapping[str, object]) -> Iterator[Finding]:
    """Yield a finding for each fact in which a study differs from the earlier ones with this `identify_reading`."""
    known = memory.index.plans.get(reading, {})
    for subject, fact in facts.items():
        digest = hash_json(fact)
        if subject in known and digest not in known[subject]:
            yield Finding(f"{subject} is not that of the plan's earlier studies", frozenset([f"{subject} {digest}"]))


def record_facts(memory: Memory, reading: str, facts: Mapping[str, object]) -> None:
    """Remember a study's facts for `compare_facts`."""
    known = memory.index.plans.setdefault(reading, {})
    for subject, fact in facts.items():
        known.setdefault(subject, set()).add(hash_json(fact))
    memory.save()


def describe_people(origins: Integers) -> dict[str, str]:
    """Return a hash of a study's rows (n,), by a phrase for the operator."""
    return {"the set of people": hashlib.sha256(origins.tobytes()).hexdigest()}


def describe_coding(schema: Schema, recoding: Recoding) -> dict[str, str]:
    """Return how each column is coded, by a phrase for the operator. The server chooses this, and no row decides it."""
    # The order of the target's classes seeds the folds.
    target = schema.target
    found = {target.name: repr((target.categories, schema.event)) if target.categories else "number"}
    for index, variable in enumerate(schema.predictors):
        levels = recoding.levels[index]
        if recoding.is_dropped(index):
            found[variable.name] = "dropped"
        elif variable.categories:
            # The group of the unlisted categories is everybody else, whichever of its categories are listed.
            named = list(zip(variable.categories, levels, strict=False))
            groups = [sorted(name for name, into in named if into == each) for each in set(levels) - {levels[-1]}]
            found[variable.name] = repr(sorted(groups))
        else:
            found[variable.name] = "number"
    for column in (*schema.predictors, schema.target, schema.time):
        if column is not None and found.get(column.name) != "dropped":  # in the words whose hashes 0.6 has stored
            found[column.name] = f"{found.get(column.name, 'number')} with 6 decimals"
    return {f"the coding of `{normalize_name(name)}`": text for name, text in found.items()}
