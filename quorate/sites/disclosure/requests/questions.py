"""Decides from a recipe alone whether it waits for the operator: for its plan, terms, inputs or weights."""

from __future__ import annotations

from collections.abc import Iterator

from quorate.runs.recipe.plans import find_plan
from quorate.runs.recipe.recipe import Recipe
from quorate.sites.disclosure.requests.true_values import TITLE, describe_true_values
from quorate.sites.disclosure.training.sharp_inputs import describe_sharp_inputs
from quorate.sites.disclosure.training.update_rules import asks_for_true_rows
from quorate.sites.home.plan_approvals import read_approval
from quorate.sites.home.request import MODEL
from quorate.sites.home.rules import RuleBroken, Rules
from quorate.sites.home.site import Site, Training
from quorate.tasks.data_gate import DataGate
from quorate.tasks.data_gate.uses import is_key
from quorate.tasks.disclosure.language import list_unsafe_terms
from quorate.tasks.disclosure.tables.plan import AnalysisPlan

_MOST_NAMED = 6
_CHOSEN_WEIGHTS = (
    "The server has chosen the model's weights, and this site can't check what they compute. A model can be built to"
    " respond to one person alone. {} Approve it only if you trust where the model comes from."
)
_IN_METRICS = "Its metrics, or their difference from those of a similar model, can then show that person's outcome."
_IN_UPDATES = "Without differential privacy, its update then holds that person's values, even in a secure sum."
_ASKS_AGAIN = (
    "The earlier approval covers only metrics of grouped rows, which could be far off. This site now computes them from"
    " its true rows, so it asks once more."
)


def list_dangers(recipe: Recipe, rules: Rules) -> list[str]:
    """Return sentences on each part of a recipe that can expose a person."""
    dangers = _list_dangerous_terms(recipe, rules)
    if asks_for_true_rows(recipe, rules):
        dangers.append("The recipe asks to train on rare and extreme values as they are (`true_rows`).")
    if "weights" in recipe.tables["task"]:
        dangers.append(_CHOSEN_WEIGHTS.format(_IN_METRICS if recipe._evaluates_model else _IN_UPDATES))
    elif sharp := describe_sharp_inputs(recipe, rules):
        dangers.append(
            f"The recipe has {sharp}. Without `features`, the sites agree on inputs that don't need approval."
        )
    return dangers


def _list_dangerous_terms(recipe: Recipe, rules: Rules) -> list[str]:
    """Return a sentence on each term of a recipe, or of its whole plan, that can expose a person."""
    if rules.min_cell == 1 or not recipe.task_properties.reads_table:
        return []
    plan = find_plan(recipe)
    if plan is None:
        return list_unsafe_terms(recipe.tables["task"], recipe.tables["program"].get("family", "auto"))
    dangers = [text for each in plan.formulas for text in list_unsafe_terms({"formula": each.text})]
    return list(dict.fromkeys(dangers))


def review_request(site: Site, rules: Rules, training: Training, recipe: Recipe, has_code: bool = False) -> bool:
    """Return whether a person has to decide, and record why, or who has approved the plan.

    The server reads `Training.why`, and only the operator `Training.warning`.

    Args:
        has_code: Whether the recipe runs code of its own. Such a recipe is approved before it can be resolved, so the
            exit gate asks for its true values.
    """
    plan = find_plan(recipe)
    dangers = list_dangers(recipe, rules)
    reasons = list(dangers)
    question = describe_true_values(recipe, rules)
    has_refused = any(each.true_values == "refused" for each in site.trainings())
    is_asked = bool(question) and not (has_refused and recipe._fits_regression)
    if plan is None:
        if not (dangers or rules.approve == "ask"):
            return False
        if training.approver:
            has_decided = training.true_values in ("approved", "refused") or _has_approved_when_held(training)
            if not is_asked or has_decided or has_code or asks_for_true_rows(recipe, rules):
                return False
            reasons = [_ASKS_AGAIN]
        if "weights" in recipe.tables["task"]:
            dangers += _warn_of_other_models(site, training)
    else:
        training.plan = plan.id
        approval = read_approval(site.home, plan.id)
        if approval is None:
            training.approved_by = ""
            reasons.insert(0, f"The analysis plan `{plan.name}` needs one approval, for all its studies.")
            dangers += _warn_of_other_studies(site, training)
        else:
            training.approved_by = approval.by
            training.request["Plan approved"] = f"by {approval.by}, {approval.time}"
            of_plan = [each for each in site.trainings() if each.plan == plan.id]
            if not is_asked or approval.true_values is not None or any(map(_has_approved_when_held, of_plan)):
                return False
            reasons = [_ASKS_AGAIN]
    if training.true_values != "refused":
        training.true_values = ""
    if is_asked:
        training.true_values = "asked"
        training.request[TITLE] = question
        dangers.append(question)
    training.why = " ".join(reasons)
    training.warning = " ".join(filter(None, (*dangers, training.warning)))
    return True


def _has_approved_when_held(training: Training) -> bool:
    """Return whether the operator has approved true values in answer to a question of the exit gate."""
    return any(TITLE in each.covers for each in training.approved_overlaps)


def require_same_person(gate: DataGate, plan: AnalysisPlan) -> None:
    """Refuse a plan whose person is not the site's. Only `site.toml` is read, which may rename the column."""
    if not (gate.rules.person and plan.person):
        return
    folder = gate.rules.folder
    for name in [plan.file] if isinstance(plan.file, str) else plan.file:
        gate.find_column_rules(folder / name)
    if not is_key(gate, plan.person):
        raise RuleBroken(
            f"`person`: this site tells people apart by another column than the plan's `{plan.person}`; name that one"
            " in [plan], or leave out `person`"
        )


def _warn_of_other_models(site: Site, training: Training) -> Iterator[str]:
    """Yield a warning if the server has offered other runs with weights of its choice, which were not turned down."""
    others = [each for each in site.trainings() if each.id != training.id and MODEL in each.request]
    names = [f"`{each.name}`" for each in others if each.state != "refused" or site.has_sent(each.id)]
    if names:
        yield (
            f"Other requests with a model of the server: {len(names)}, most recently"
            f" {', '.join(names[-_MOST_NAMED:])}. Each further model can reveal more about the same people."
        )


def _warn_of_other_studies(site: Site, training: Training) -> Iterator[str]:
    """Yield a warning if studies outside the plan may have its table, since its approval also covers its criteria.

    Before the data are read, it is not known which names and patterns mean the same file, so all tables count.
    """
    others = [each for each in site.trainings() if each.plan != training.plan and (each.files or each.details)]
    names = [f"`{each.name}` ({', '.join(each.named.get('files', ()))})" for each in others if each.task == "table"]
    if names:
        yield (
            f"Studies outside this plan have asked about this site's tables, most recently"
            f" {', '.join(names[-_MOST_NAMED:])}. Criteria or thresholds that differ slightly from theirs can expose"
            " the people in between."
        )
