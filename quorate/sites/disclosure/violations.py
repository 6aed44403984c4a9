"""Find the ways in which a recipe violates a site's rules, each as a sentence that names the rule.

This is the early answer. The rules are enforced when data are read (`quorate.tasks.data_gate`) and when messages leave
(`quorate.sites.disclosure.exit_gate`).
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from quorate.core.pinned_weights import read_pinned_digest
from quorate.federated.private_updates import find_privacy
from quorate.federated.statistics.catalog import trains_model
from quorate.privacy.secure_aggregation.encrypted_proofs import EncryptedProofs
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recipe.untrusted_recipe import files_outside, find_code_references
from quorate.sites.disclosure.training.update_rules import find_model_violations
from quorate.sites.home.costs import server_adds_noise
from quorate.sites.home.rules import Rules
from quorate.sites.home.site import Spent
from quorate.tasks.columns import normalize_name
from quorate.tasks.data_gate import DataRules, list_pretrained_models

_FILES = ("file", "folder", "test_file", "test_folder")
"""Settings of a task that name files or folders of the data folder."""
_COLUMNS = ("target", "column", "path", "owner", "label", "key", "time", "entry", "predictors")
"""Settings of a task that name columns."""
_SCRIPT = "script"  # the task that runs its `file`
UNPROTECTED = "`secure_aggregation`: without it, the server could read this site's updates"
ROWS_LEAVE = "`encrypted_rows = false`, and encrypted proofs send this site's rows to the server, encrypted"


def find_text_violations(whole: Mapping[str, Any], rules: Rules, code: Path | None) -> Iterator[str]:
    """Yield the rule violations in a recipe's raw tables, without resolving it, which would import its code.

    Args:
        whole: the recipe's tables.
        code: the folder of the site's copies of code that may run.
    """
    task = whole.get("task")
    name = str(task.get("name", "")) if isinstance(task, Mapping) else ""
    for place, value in files_outside(whole):
        yield f"the recipe names a file outside the data folder: {place} = {value[:100]!r}"
    if isinstance(task, Mapping) and "weights" in task and read_pinned_digest(task["weights"]) is None:
        yield "the recipe begins with parameters from a file, which no rule can allow"
    if "attack" in whole:
        yield "the recipe simulates an [attack], which no rule can allow"
    for place, value in find_code_references(whole):
        yield from _find_code_violations(place, value, rules, code)
    if isinstance(task, Mapping) and name == _SCRIPT:
        yield from _find_code_violations("task.file", str(task.get("file", "")), rules, code)
    if ":" not in name and name not in rules.tasks:
        yield f"`tasks` allows {', '.join(rules.tasks)}, and the recipe's task is `{name}`"


def runs_code(whole: Mapping[str, Any]) -> bool:
    """Return whether a recipe that is not resolved yet names code of its own."""
    task = whole.get("task")
    return any(find_code_references(whole)) or (isinstance(task, Mapping) and task.get("name") == _SCRIPT)


def _find_code_violations(place: str, value: str, rules: Rules, code: Path | None) -> Iterator[str]:
    """Yield the reasons why custom code, named as `file.py:part`, must not run."""
    named = f"{place} = {value[:100]!r}"
    if not rules.code:
        yield f"`code` allows none, and the recipe runs code of its own: {named}"
        return
    files = [] if code is None else sorted(code.rglob("*.py"))
    if code is None or code / value.rsplit(":", 1)[0] not in files:
        yield f"`code`: this site has no copy of the file in {named}"
    for path in files:  # as they can import each other
        if hashlib.sha256(path.read_bytes()).hexdigest() not in rules.code:
            yield f"`code` does not list the SHA-256 of `{path.name}`"


def find_recipe_violations(recipe: Recipe, rules: Rules, spent: Spent) -> Iterator[str]:
    """Yield the rule violations in a resolved recipe."""
    task, privacy, program = recipe.tables["task"], recipe.privacy, recipe.program.keywords
    if not recipe.plan(recipe.workers).federated:
        yield f"only programs with rounds are possible here, and `{recipe.tables['program']['name']}` has none"
        return
    for name in list_pretrained_models(task, recipe.folder):
        if not (Path(name).exists() or DataRules(Path(), models=rules.models).allows_model(name)):  # a folder: later
            yield f"`models` does not allow `{name}`"
    for name in list_task_files(task):
        if not rules.allows_file(name):
            yield f"`files` does not allow `{name}`"
    reads_table = recipe.task_properties.reads_table
    group = str(task.get("group", ""))  # the site's column of people groups rows even if it is withheld
    for name in [*list_task_columns(task), *([group] if group and not _is_in(group, [rules.person]) else [])]:
        if _is_in(name, rules.never):
            yield f"`never` does not allow the column `{name}`"
        elif reads_table and rules.columns and not _is_in(name, rules.columns):  # other tasks may read none
            yield f"`columns` does not allow the column `{name}`"
    purpose = recipe.federation.purpose
    if rules.purposes and purpose not in rules.purposes:
        yield f"`purposes` does not include the recipe's, which is {purpose!r}"
    if rules.secure_aggregation and not privacy.secure_aggregation:
        yield UNPROTECTED
    key = "min_clients" if privacy.secure_aggregation else "quorum" if trains_model(program) else "cohort"
    least = privacy.min_clients if privacy.secure_aggregation else program.get(key, program.get("buffer", 1))
    least = recipe.workers if least is None else least
    if least < rules.min_sites:
        yield f"`min_sites = {rules.min_sites}`, and the recipe has `{key} = {least}`"
    elif key == "quorum" and recipe.study.leave_one_site_out and recipe.workers <= rules.min_sites:
        yield f"`min_sites = {rules.min_sites}`, and with `leave_one_site_out` a round has {recipe.workers - 1} sites"
    yield from find_study_violations(recipe, rules)
    yield from find_model_violations(recipe, rules)
    if (private := find_privacy(recipe.exchange)) is not None and private.protocol is not None:
        yield from find_protocol_violations(private.protocol, recipe.workers, rules)
    auditors = privacy.auditors or ()  # which of them is this site's, the gate checks when it knows the site's number
    if auditors and not any(each.key in rules.auditors for each in auditors):
        yield describe_auditor(auditors[0].key) if len(auditors) == 1 else "`auditors` lists none of the recipe's"
    yield from _find_epsilon_violations(recipe, rules, spent)


def find_study_violations(recipe: Recipe, rules: Rules) -> Iterator[str]:
    """Yield a violation for each setting that lets the server derive a site's own sums, unless the rules allow that."""
    if rules.site_sums:
        return
    program, is_masked = recipe.program.keywords, bool(recipe.privacy.secure_aggregation)
    if program.get("site_effects"):
        yield describe_site_sums("`site_effects`")
    if recipe.study.leave_one_site_out and (is_masked or not trains_model(program)):  # else it reads updates anyway
        yield describe_site_sums("`leave_one_site_out`")
    if not (trains_model(program) or is_masked or rules.secure_aggregation):
        yield describe_site_sums("statistics that have no secure aggregation")


def describe_site_sums(cause: str) -> str:
    """Return the refusal message for a `cause` that would let the server derive this site's own sums."""
    return f"with {cause}, the server could find this site's own sums: that needs the rule `site_sums = true`"


def describe_auditor(key: str) -> str:
    """Return the refusal message for an auditor whose public key the site's rules don't list."""
    return f"`auditors` does not list the key {key}, whose owner could read this site's updates"


def find_protocol_violations(protocol: Any, clients: int, rules: Rules) -> Iterator[str]:
    """Yield violations if a secure-aggregation protocol lets the server read an update with too few colluding sites.

    A protocol's default settings are always accepted, and so is one of the user's own code. Encrypted proofs need a
    rule of their own.
    """
    if isinstance(protocol, EncryptedProofs) and not rules.encrypted_rows:
        yield ROWS_LEAVE
    if hasattr(protocol, "count_colluders"):
        chosen, usual = protocol.count_colluders(clients), type(protocol)().count_colluders(clients)
        if chosen < min(usual, rules.min_sites - 1):
            yield f"`min_sites = {rules.min_sites}`, and the server could read updates with the help of {chosen}"


def _sends_rows(recipe: Recipe) -> bool:
    """Return whether the recipe's protocol uploads a site's rows, encrypted."""
    private = find_privacy(recipe.exchange)
    return private is not None and isinstance(private.protocol, EncryptedProofs)


def _counts_rows(recipe: Recipe, rules: Rules) -> bool:
    """Return whether a site's limits count rows, since nothing tells it which rows belong to one person."""
    return not (rules.person or (recipe._fits_regression and recipe.tables["task"].get("group")))


def epsilon_limit(recipe: Recipe) -> float | None:
    """Return the epsilon at which a recipe's training run ends; None if it has no noise or no limit."""
    privacy = recipe.privacy
    has_noise = privacy.noise_multiplier > 0 or privacy.example_noise_multiplier > 0
    return privacy.max_epsilon if has_noise else None


def _find_epsilon_violations(recipe: Recipe, rules: Rules, spent: Spent) -> Iterator[str]:
    """Yield the ways in which a recipe's noise and `max_epsilon` violate the site's limits on epsilon."""
    own, privacy = epsilon_limit(recipe), recipe.privacy
    relies_on_server = server_adds_noise(privacy) and not privacy.example_noise_multiplier
    if rules.limits_epsilon and relies_on_server and not rules.trust_server_noise:
        yield f'`trust_server_noise = false`, and with `noise = "{privacy.noise}"` only the server adds noise'
    for name, limit, before in (
        ("epsilon_total", rules.epsilon_total, 0.0),
        ("epsilon_year", rules.epsilon_year, spent.before),
    ):
        if limit is None:
            continue
        if own is None:
            yield f"`{name} = {limit:g}`, and the recipe has no noise, or no `max_epsilon`"
        elif own - before > limit:
            less = f", of which {before:g} is older than a year" if before else ""
            yield f"`{name} = {limit:g}`, and the recipe's `max_epsilon` lets all trainings spend {own:g}{less}"


def describe_expiry(rules: Rules) -> str:
    """Return the refusal message for any training run after the day of the rule `until`."""
    return f"`until`: this site takes part in no training after {rules.until}"


def find_data_violations(rows: int, people: int | None, rules: Rules) -> Iterator[str]:
    """Yield a violation if the site's data has fewer people, or rows, than the rule `min_people` requires.

    Args:
        people: number of people in the data; None if no column tells them apart.
    """
    counted, what = (rows, "rows") if people is None else (people, "people")
    if counted < rules.min_people:
        yield f"`min_people = {rules.min_people}`, and this site's data have fewer {what}"


def list_task_files(task: Mapping[str, Any]) -> list[str]:
    """Return the files and folders that a [task] names."""
    return [] if task.get("name") == _SCRIPT else _setting_values(task, _FILES)


def list_task_columns(task: Mapping[str, Any]) -> list[str]:
    """Return the columns that a [task] names."""
    if "file" in task and not task["file"]:  # it reads folders, and the defaults name no real columns
        return []
    features = task.get("features")  # of some tasks, their number
    described = features if isinstance(features, list | tuple) else ()
    named = [str(each.get("name", "")) for each in described if isinstance(each, Mapping)]
    conditions = task.get("rows")
    named += list(conditions) if isinstance(conditions, Mapping) else []
    return list(dict.fromkeys([*_setting_values(task, _COLUMNS), *named]))


def _setting_values(task: Mapping[str, Any], keys: Sequence[str]) -> list[str]:
    """Return the non-empty values of the task's settings `keys`, flattening lists."""
    values = [task.get(key) for key in keys]
    return [each for value in values for each in (value if isinstance(value, list | tuple) else [value]) if each]


def _is_in(name: str, names: Sequence[str]) -> bool:
    """Return whether a column name is among `names`, after normalising their spelling."""
    return normalize_name(name) in map(normalize_name, names)


UNABLE = "this site can't take part: "
"""Prefix of a refusal that is not caused by a rule, so that the obstacle may pass soon."""
