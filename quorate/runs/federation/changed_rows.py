"""The warning of a model whose rows sites with rules have changed.

It follows from the recipe alone: whether a site has had an extreme value to replace must not leave that site.
"""

from __future__ import annotations

from pathlib import Path

from quorate.core.warning_kinds import Expense
from quorate.federated.private_updates import find_privacy, hides_losses
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import Recipe

_TRAINING = (
    "The model was trained on changed rows{exception}: sites with rules replace categories, classes and"
    " extreme numbers that fewer than `min_cell` of their people have{target}. Predictions for replaced categories are"
    " unreliable. The losses of its rounds are those of the changed rows; so is a metric of early stopping, unless the"
    " operators have approved the run."
)
_TARGET = ", also in a numeric target, whose predictions can then be too small"
_REMEDY = "`true_rows = true` in [study] asks their operators to approve the true rows."
_STOPPING = (
    "The metric of early stopping may be approximate: sites with rules coarsen accuracies and AUCs, unless their"
    ' operators have approved the run. `metric = "loss"` in [early_stopping] is not coarsened.'
)


def _describe_changes(recipe: Recipe) -> str:
    """Return what sites with rules change in a training; "" if nothing."""
    if not recipe.task_properties.reads_table:
        return "" if recipe.early_stopping.metric in (None, "loss") else Expense(_STOPPING)
    if recipe.study.true_rows or recipe.program.keywords.get("audits"):
        return ""
    if recipe.privacy.example_clip_norm is not None:  # DP-SGD trains on the true rows
        return ""
    exempt = []
    if recipe.study.min_cell == 1:
        exempt.append("`min_cell = 1`")
    if hides_losses(find_privacy(recipe.exchange)):
        exempt.append("an epsilon budget")
    exception = f", except at sites with {' or '.join(exempt)}" if exempt else ""
    may_be_numeric = recipe.study.true_rows is False or recipe.rules.before_0_10  # otherwise, sites refuse that
    return Expense(f"{_TRAINING.format(exception=exception, target=_TARGET * may_be_numeric)} {_REMEDY}")


def record_changed_rows(folder: Path, recipe: Recipe) -> str:
    """Add the warning to the folder of a run at sites with rules, and return it; "" if they change nothing."""
    if not recipe.plan(recipe.workers).trains or not (folder / "run.json").exists():
        return ""
    warning = _describe_changes(recipe)
    if not warning:
        return ""
    facts = run_folder.read(folder)
    notes = list(dict.fromkeys([*facts.get("data_notes", ()), warning]))
    warnings = list(dict.fromkeys([*facts.get("data_warnings", ()), warning]))
    run_folder.update(folder, {"changed_rows": warning, "data_notes": notes, "data_warnings": warnings})
    report = folder / "report.html"
    if report.exists():
        run_folder.write_report([folder], report)
    return warning
