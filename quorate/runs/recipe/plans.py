"""Completes a recipe from its analysis plan, and refuses whatever is not known to stay within the plan.

A site resolves each offered recipe itself, so these checks don't rest on the server.
"""

from __future__ import annotations

import json
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from quorate.core import files
from quorate.core.errors import RecipeError, nearest
from quorate.runs.recipe.schema import fill_defaults
from quorate.tasks.disclosure.tables.plan import AnalysisPlan, get_target, read_plan, spell_out_criteria
from quorate.tasks.formula.parsing import parse_formula
from quorate.tasks.formula.terms import Formula, is_plain, name_term

if TYPE_CHECKING:
    from quorate.runs.recipe.definition import Recipe

_FREE_TABLES = ("cluster", "simulator", "processes", "record", "federation", "availability")
"""Tables that say how a run is carried out, and not what it computes."""
_FREE_KEYS = {
    # A server settles `features` anyway; sites compare what follows from them.
    "task": ("threshold", "features", "independent_rows"),
    "program": (
        *("family", "reference", "ridge", "ties", "max_rounds", "robust", "cohort", "gathering", "patience"),
        *("small_sample_correction", "from_time_zero", "risk_from"),
    ),
    "study": ("units", "accept"),
    "privacy": ("secure_aggregation", "results_by_client", "min_clients", "members"),
}
_CHECKED_KEYS = {
    "task": (
        *("name", "plan", "subgroup", "formula", "target", "time", "entry", "predictors", "event", "test", "model"),
        *("l2", "file", "rows", "group", "categories", "owner", "sheet", "encoding"),
    ),
    "program": ("name", "site_effects"),
    "study": (
        *("min_cell", "folds", "leave_one_site_out", "describe", "describe_by", "medians", "unadjusted", "times"),
        *("curves_by", "risk_at"),
    ),
}
"""The keys that `apply_plan` fixes or compares with the plan; a regression itself fixes `model` and `l2`."""
_NOT_IN_SUBGROUPS = ("describe", "describe_by", "medians", "times", "curves_by", "risk_at", "folds")


def load_plan(setting: object, folder: Path) -> AnalysisPlan:
    """Return the plan of a recipe's `plan`: a table, or the name of a file in `folder` that has one.

    Raises:
        RecipeError: If it can't be read, or is invalid.
    """
    if not isinstance(setting, str):
        return read_plan(setting)
    path = folder / setting
    if not path.is_file():
        raise RecipeError(f"there is no plan `{path}`", "name its file relative to the recipe")
    try:
        whole = files.parse_toml(files.read_text(path))
    except (OSError, tomllib.TOMLDecodeError) as error:
        raise RecipeError(f"the plan `{path}` can't be read: {error}") from error
    if list(whole) != ["plan"]:
        raise RecipeError(f"`{path}` must have the table [plan], and nothing else", "write [plan] in its first line")
    return read_plan(whole["plan"])


def find_plan(recipe: Recipe) -> AnalysisPlan | None:
    """Return the plan of a resolved recipe, if it has one."""
    table = recipe.tables["task"].get("plan")
    if table is None or not recipe._fits_regression:
        return None
    return read_plan(table)


def apply_plan(whole: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Return a regression's tables with all that its plan fixes. The plan itself moves into [task].

    Raises:
        RecipeError: If the study is outside its plan.
    """
    task, program, study, federation = (_copy_table(whole, key) for key in ("task", "program", "study", "federation"))
    if "plan" in whole and "plan" in task:
        raise RecipeError("the recipe has a plan at its top, and one in [task]", "leave out one of them")
    plan = load_plan(whole["plan"], folder) if "plan" in whole else read_plan(task["plan"])
    if (task["name"], program["name"]) != ("table", "regression"):
        raise RecipeError("a plan covers only the task `table` with the program `regression`", "leave out the plan")
    if "formula" in program:
        _fix(plan, task, "task", "formula", program.pop("formula"))
    formula = _read_formula(task)
    outcome = plan.find_outcome(formula, formula.time or task.get("time", ""), formula.entry or task.get("entry", ""))
    _require_terms(plan, formula)
    _fix_task(plan, task, plan.formulas[outcome])
    _fix(plan, federation, "federation", "purpose", plan.purpose)
    _fix(plan, study, "study", "min_cell", plan.min_cell)
    _limit_subgroup(plan, task, formula, study)
    _require_outputs(plan, outcome, program, study)
    others = {key: value for key, value in whole.items() if key != "plan"}
    return others | {"task": task, "program": program, "study": study, "federation": federation}


def require_known_settings(recipe: Recipe) -> None:
    """Raise `RecipeError` if a study changes a setting that is not listed here, including any that is added later."""
    plan = find_plan(recipe)
    if plan is None:
        return
    usual = fill_defaults("task", {"name": "table"}, recipe.folder)
    changed = [name for name in recipe._changed_settings if name not in ("task", "program", "partition")]
    if recipe.seed:
        changed.append("seed")
    if recipe.tables["partition"] != fill_defaults("partition", {"name": "natural"}, recipe.folder):
        changed.append("partition")
    for name in changed:
        table, _, key = name.partition(".")
        if table in _FREE_TABLES or key in (*_FREE_KEYS.get(table, ()), *_CHECKED_KEYS.get(table, ())):
            continue
        if table == "task" and _to_json(recipe.tables["task"][key]) == _to_json(usual.get(key)):
            continue
        setting = f"`{key}` in [{table}]" if key else f"`{table}`"
        raise RecipeError(
            f"a study of the plan `{plan.name}` can't change {setting}, which could give it other people or sums",
            "leave it out, or run the study without a plan",
        )


def _copy_table(whole: Mapping[str, Any], key: str) -> dict[str, Any]:
    table = whole.get(key, {})
    if not isinstance(table, Mapping):
        raise RecipeError(f"`{key}` must be a table, got {table!r}", f"[{key}]")
    return dict(table)


def _to_json(value: object) -> Any:
    return json.loads(json.dumps(value, default=str))


def _fix(plan: AnalysisPlan, table: dict[str, Any], name: str, key: str, value: object) -> None:
    """Give a setting the plan's value; refuse a recipe that has another one."""
    unset: tuple[object, ...] = (None, "", [], {})
    given = _to_json(table.pop(key, None))
    value = _to_json(value)
    if given not in (*unset, value):
        planned = "none" if value in unset else f"{json.dumps(value):.200}"
        raise RecipeError(
            f"`{key}` in [{name}] is {json.dumps(given):.200}, but the plan `{plan.name}` has {planned}",
            f"leave it out of [{name}]; [plan] decides it for all its studies",
        )
    if value not in unset:
        table[key] = value


def _read_formula(task: dict[str, Any]) -> Formula:
    """Return the study's model, after writing `target` and `predictors` as a formula."""
    if not task.get("formula") and task.get("target") and isinstance(task.get("predictors"), list):
        task["formula"] = f"`{task['target']}` ~ {' + '.join(f'`{name}`' for name in task.pop('predictors'))}"
    if not task.get("formula") or not isinstance(task["formula"], str):
        raise RecipeError("a study of a plan must name its model", 'formula = "died ~ age + sex" in [task]')
    return parse_formula(task["formula"])


def _require_terms(plan: AnalysisPlan, formula: Formula) -> None:
    """Refuse a term that the plan lacks. The columns of the plan's terms are screened, too, and so may stand alone."""
    design = plan.formulas[0]
    known = {frozenset(term) for term in (*design.terms, *zip(design.offsets))}
    coded = {atom.column for atom in design.atoms if atom.role == "category"}
    for term in (*formula.terms, *zip(formula.offsets)):
        for atom in term:
            if atom.column in design.columns and (atom.role == "category") != (atom.column in coded):
                planned = f"C({atom.column})" if atom.column in coded else atom.column
                raise RecipeError(f"the plan `{plan.name}` has `{planned}`", "write it in the same way in `formula`")
        is_column = is_plain(term) and term[0].role != "offset" and term[0].column in design.columns
        if frozenset(term) not in known and not is_column:
            knots = " with these knots" if any(atom.spline for atom in term) else ""
            error = plan.refuse(f"the term `{name_term(term)}`{knots}", "add it to `terms`")
            unknown = [name for atom in term for name in atom.expression.columns if name not in design.columns]
            if unknown and (close := nearest(unknown[0], design.columns)):
                raise RecipeError(error.problem, f"did you mean `{close}`? If not, {error.hint}")
            raise error


def _fix_task(plan: AnalysisPlan, task: dict[str, Any], design: Formula) -> None:
    """Write the plan's table, people and columns into [task], where the rules of sites check them."""
    if isinstance(task.get("rows"), Mapping) and _to_json(spell_out_criteria(task["rows"])) == plan.rows:
        del task["rows"]
    fixed = {key: getattr(plan, key) for key in ("file", "categories", "owner", "sheet", "encoding")}
    fixed |= {"rows": plan.build_rows(), "group": plan.person, "predictors": plan.predictors, "test": 0.0}
    fixed |= {"target": get_target(design), "time": design.time, "entry": design.entry}
    fixed["event"] = plan.events.get(get_target(design))
    for key, value in fixed.items():
        _fix(plan, task, "task", key, value)
    task["plan"] = plan.to_table()


def _limit_subgroup(plan: AnalysisPlan, task: Mapping[str, Any], formula: Formula, study: dict[str, Any]) -> None:
    """Leave a subgroup only its model. A site's own counts of all people, minus these, would be its other people's."""
    subgroup = plan.find_subgroup(task.get("subgroup"))
    if subgroup is None:
        return
    label = subgroup.division.label
    if subgroup.division in formula.atoms:
        raise RecipeError(f"`{label}` has a single value in the subgroup", "leave it out of `formula`")
    for key in filter(study.get, _NOT_IN_SUBGROUPS):
        raise RecipeError(
            f"a study in a subgroup can't have `{key}` in [study]: its difference to all people could show a few",
            "leave it out; in a study of all people, `describe_by` and `curves_by` compare groups",
        )
    study["describe"] = False


def _require_outputs(plan: AnalysisPlan, outcome: int, program: Mapping[str, Any], study: dict[str, Any]) -> None:
    """Refuse an output that the plan lacks, and give the others the plan's grids."""
    has_time = bool(plan.formulas[outcome].time)
    description = ["cohort", "curves"] if has_time else ["cohort"]  # which a study has together
    is_asked = any(map(study.get, ("describe", "describe_by", "medians", "times", "curves_by")))
    if not is_asked and set(description).isdisjoint(plan.outputs):
        study["describe"] = False
    wanted = [key for key in ("medians", "unadjusted", "leave_one_site_out") if study.get(key)]
    if program.get("site_effects"):
        wanted.append("site_effects")
    if study.get("describe") is not False:
        wanted += description
    for name in wanted:
        if name not in plan.outputs:
            unless = " (a study has it without `describe = false`)" if name in description else ""
            raise plan.refuse(f"the output `{name}`{unless}", f'add "{name}" to `outputs`')
    for name in filter(None, map(study.get, ("describe_by", "curves_by"))):
        if name not in plan.predictors:
            raise plan.refuse(f"the column `{name}`", f'add "{name}" to `terms`')
    for key in filter(study.get, ("times", "risk_at", "folds")):
        if _to_json(study[key]) != _to_json(getattr(plan, key)):
            raise plan.refuse(f"`{key} = {study[key]}`", f"write {key} = {study[key]}")
    if study.get("folds") and outcome:  # folds are stratified, so those of two outcomes would cut each other
        raise plan.refuse("`folds` for any outcome but its first", "list this outcome first")
    if "curves" in wanted:
        study["times"] = list(plan.times)
