"""Rejects a [study] that a training run can't carry out, and describes how many models it trains."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError
from quorate.core.registry import component_name
from quorate.core.settings import StudySettings
from quorate.federated.algorithms import Averaging
from quorate.federated.encrypted_proofs.checks import find_proofs
from quorate.federated.folds import Fold, FoldRows, list_designs
from quorate.federated.statistics.records import find_schema
from quorate.runs.recipe import builders
from quorate.runs.recipe.recipe import Recipe, check
from quorate.runs.validation import has_study, is_trained, trains_folds
from quorate.runs.validation.owners import MAX_SITES, count_owners, count_workers, divide_by_owner, remove_fold
from quorate.tasks.data import CompactData, Data
from quorate.tasks.data.samples import Samples
from quorate.training.training import Training

if TYPE_CHECKING:
    from quorate.training.prepared import PreparedTask

_WITHOUT = "leave out `folds` and `leave_one_site_out`"
_WHOLE_MODELS = ("replicated", "chosen")


def check_settings(recipe: Recipe) -> None:
    """Refuse a [study] that does not fit the recipe's other tables, or would have no effect.

    Raises:
        RecipeError: With what to write.
    """
    if not is_trained(recipe):
        return
    study, plan, name = recipe.study, recipe.plan(recipe.workers), recipe.tables["program"]["name"]
    if (study.times or study.curves_by) and not study.describe:
        raise RecipeError("`times` and `curves_by` in [study] belong to the cohort's description", "describe = true")
    if not has_study(recipe):
        changed = [key for key in ("min_cell", "units") if getattr(study, key) != getattr(StudySettings(), key)]
        if changed and not recipe.compares_clients:
            raise RecipeError(f"`{changed[0]}` in [study] has no effect, as nothing is evaluated by site", "folds = 5")
        return
    if plan.replicated_data or not (plan.federated or plan.workload in _WHOLE_MODELS):
        raise RecipeError(f"[study] is not possible with `{name}`", 'name = "synchronous_sgd" or "federated"')
    if recipe.privacy.noise_multiplier > 0 or recipe.privacy.example_noise_multiplier > 0:
        raise RecipeError(
            "[study] reveals figures without noise, and each fold would spend the privacy budget again",
            "leave out [study], or differential privacy",
        )
    if trains_folds(recipe):
        for problem, holds, hint in _list_conflicts(recipe):
            if holds:
                raise RecipeError(f"the additional training runs of [study] are not possible with {problem}", hint)
    if plan.federated and study.leave_one_site_out and (error := find_lack_of_sites(recipe, recipe.workers)):
        raise error


def _list_conflicts(recipe: Recipe) -> list[tuple[str, bool, str]]:
    """Return (feature that rules out folds, whether the recipe uses it, hint) for each such feature."""
    program = recipe.program.keywords
    name = recipe.tables["program"]["name"]
    found = [("an [attack]", "attack" in recipe.tables, f"leave out [attack], or {_WITHOUT}")]
    if not recipe.plan(recipe.workers).federated:
        return [*found, ("events in [cluster]", bool(recipe.cluster.event), f"leave out the events, or {_WITHOUT}")]
    algorithm = program["algorithm"]
    is_personal = getattr(type(algorithm), "personal", None) is not Averaging.personal
    return [
        *found,
        (f"`{name}`", not recipe.plan(recipe.workers).synchronous_rounds, 'name = "federated" in [program]'),
        (f"the personal models of `{component_name(algorithm)}`", is_personal, 'name = "fed_avg" in [algorithm]'),
        ("running statistics that clients keep", recipe.buffers.name == "local", 'name = "average" in [buffers]'),
        ('late = "buffer"', program.get("late") == "buffer", 'late = "drop" in [program]'),
        ("`audits`", bool(program.get("audits")), f"leave out `audits`, or {_WITHOUT}"),
        ("`commitments`", recipe.record.commitments != "none", 'commitments = "none" in [record]'),
        ("encrypted proofs", find_proofs(recipe.exchange) is not None, "secure_aggregation = true in [privacy]"),
    ]


def find_lack_of_sites(recipe: Recipe, sites: int) -> RecipeError | None:
    """Return an error if a federation of `sites` sites is too small or too large for leave-one-site-out; else None."""
    privacy, instead = recipe.privacy, "folds = 5 in place of `leave_one_site_out`"
    if not 2 <= sites <= MAX_SITES:
        return RecipeError(f"`leave_one_site_out` needs 2 to {MAX_SITES} sites, and there are {sites}", instead)
    if privacy.secure_aggregation and sites <= privacy.min_clients:
        return RecipeError(
            f"without one of {sites} sites, a secure sum has {sites - 1} updates, but `min_clients` is"
            f" {privacy.min_clients}",
            f"at least {privacy.min_clients + 1} sites, or {instead}",
        )
    program = recipe.tables["program"]
    cohort = min(program["cohort"], sites - 1)
    if cohort < min(program["quorum"], recipe.workers - 1):  # which sites have compared with their `min_sites`
        return RecipeError(f"without one of {sites} sites, rounds would lack their `quorum`", f"quorum = {cohort}")
    fewer = {**program, "cohort": cohort, "quorum": min(program["quorum"], cohort)}
    try:
        builders.require_within_tolerance(recipe.exchange.aggregator, cohort)
        replace(recipe, tables={**recipe.tables, "program": fewer}).plan(recipe.workers)
    except RecipeError as error:
        return RecipeError(f"without one of {sites} sites, {error.problem}", error.hint)
    return None


def check_data(recipe: Recipe, training: PreparedTask, has_all_rows: bool) -> None:
    """Refuse a [study] that the task's model or its rows don't allow; see `check_study`.

    Raises:
        RecipeError: With what to write.
    """
    check_settings(recipe)  # the number of workers may have changed
    data = training.task.train
    has_samples = data.absent or type(data) in (Data, Samples, CompactData)
    if not isinstance(training, Training) or not has_samples or (schema := find_schema(training)) is None:
        raise RecipeError(
            "[study] needs one class or number for each sample, and a loss of PyTorch such as cross-entropy or MSE",
            'leave out [study], or use name = "table" in [task]',
        )
    if recipe.study.describe:
        from quorate.statistics import cohort

        cohort.build_statistics(schema, recipe.study, recipe.workers)
    is_federated, rows = recipe.plan(recipe.workers).federated, FoldRows(training, schema, recipe.study.folds)
    if data.absent or not has_all_rows:
        return
    sites = training.shards if is_federated else divide_by_owner(training.task.train)
    if recipe.study.folds:
        _require_filled_folds(rows)
    if recipe.study.leave_one_site_out:
        _require_separate_sites(rows, sites, len(sites) if is_federated else count_owners(training.task.train))
    if not is_federated:
        _require_workers(recipe, rows, sites)


def _require_filled_folds(rows: FoldRows) -> None:
    """Raise RecipeError if the training data have too few rows or groups to fill all folds."""
    filled = len(set(rows.assigned.tolist()) - {-1})
    if filled < rows.folds:
        people = f"{rows.records.count_people():,} {'groups' if rows.schema.has_groups else 'rows'}"
        raise RecipeError(
            f"`folds` is {rows.folds}, but the {people} of the training data fill only {filled}",
            f"folds = {filled}" if filled > 1 else "more data",
        )


def _require_separate_sites(rows: FoldRows, sites: Sequence[Tensor], count: int) -> None:
    """Reject too few or too many sites, and groups with rows at several sites, which would leak into training."""
    if not 2 <= count <= MAX_SITES:
        raise RecipeError(
            f"`leave_one_site_out` needs 2 to {MAX_SITES} sites, and the data have {count:,}: each file is one, or each"
            " value of the task's `owner`",
            "name several files or an `owner` in [task], or write folds = 5 in place of `leave_one_site_out`",
        )
    site = torch.zeros(rows.training.samples, dtype=torch.int64)
    for number, positions in enumerate(sites):
        site[positions] = number
    of_records = site.numpy()[rows.records.position]
    if not np.array_equal(of_records, of_records[rows.first_rows]):
        raise RecipeError(
            "some groups have rows at several sites, so the model without a site would still know its people",
            "name = \"natural\" in [partition], which keeps each owner's rows together, and its ids apart from others'",
        )


def _require_workers(recipe: Recipe, rows: FoldRows, sites: Sequence[Tensor]) -> None:
    """Refuse a program or a partition that does not work on the data of some fold."""
    for design, count in list_designs(recipe.study, len(sites)).items():
        for fold in (Fold(design, number) for number in range(count)):
            task = remove_fold(rows, sites, fold)
            size = count_workers(recipe, recipe.workers, task.train)
            try:
                if size != recipe.workers:
                    check(replace(recipe, workers=size, cluster=Cluster()))
                recipe.partition(task.train, recipe.plan(size).trainers, recipe.rand.fold("partition"))
                selected_on = task.test if task.validation is None else task.validation
                if recipe.early_stopping.metric is not None and not len(selected_on):
                    raise RecipeError("[early_stopping] has no data to measure on", "a larger `validation`")
            except RecipeError as error:
                raise RecipeError(f"without {fold.describe()}, {error.problem}", error.hint) from error


def describe_trainings(recipe: Recipe, training: PreparedTask) -> list[str]:
    """Return a sentence on how many models a run trains, for `quorate check` and its start; [] if only one."""
    if not trains_folds(recipe):
        return []
    is_federated = recipe.plan(recipe.workers).federated
    designs = list_designs(recipe.study, recipe.workers if is_federated else count_owners(training.task.train))
    names = {"cross_validation": "fold", "leave_one_site_out": "site"}
    parts = [
        "one on all training rows",
        *(f"{count} without one {names[each]} each" for each, count in designs.items()),
    ]
    simulated = "" if is_federated else "; the others are simulated on this machine's CPU"
    return [
        f"the run trains {1 + sum(designs.values())} models: {', '.join(parts)}. Its model, times and bytes are those"
        f" of the first{simulated}"
    ]
