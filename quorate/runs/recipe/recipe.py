"""A recipe is a TOML file that describes a run; each of its tables configures one component.

A recipe is checked as a whole before the run starts. Command-line options say where a run happens, never what it
computes; the two exceptions are the number of workers and the seed, because they are varied most often.
"""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from math import ceil
from pathlib import Path
from typing import Any, get_type_hints

from quorate.core import bundled, files, registry
from quorate.core.errors import RecipeError, nearest_file, suggestion
from quorate.core.prng import Rand
from quorate.core.program_traits import get_traits
from quorate.core.settings import (
    OLD_TABLES,
    EarlyStoppingSettings,
    StudySettings,
    old_keys,
    suggest_key,
    validate_settings,
)
from quorate.core.user_modules import forget_changed
from quorate.runs.recipe import builders, regression_recipe, sizes
from quorate.runs.recipe.definition import _FIELDS, _declares_evaluation, _declares_regression
from quorate.runs.recipe.definition import SETTINGS as SETTINGS
from quorate.runs.recipe.definition import Recipe as Recipe
from quorate.runs.recipe.definition import Seed as Seed
from quorate.runs.recipe.run_parts import Consequence
from quorate.runs.recipe.schema import (
    _ANNOTATIONS,
    DEFAULTS,
    OF_LISTS,
    OF_PROGRAM,
    PARTS,
    component_arguments,
    fill_defaults,
    refuse_misplaced,
)
from quorate.runs.recipe.used_settings import find_default_tables

_EVALUATIONS = 50  # of a federation's model, by default


def load(path: Path, *, is_stored: bool = False) -> Recipe:
    """Read a recipe from a TOML file.

    Args:
        path: the path of the file, or the name of a built-in recipe, e.g. `first_run`.
        is_stored: whether Quorate has written the file, so that old keys are translated; a run's recipe always is.

    Raises:
        RecipeError: if there is no such file, it is not valid TOML, or a value is wrong.
    """
    path, text = read_text(path, is_stored=is_stored)
    forget_changed()
    return parse(text, path.stem, path.resolve().parent)


def read_text(path: Path, *, is_stored: bool = False) -> tuple[Path, str]:
    """Return the resolved path and the text of a recipe file; see `load`."""
    path = bundled.file_or_ready("recipe", path)
    if path.suffix == ".py":
        raise RecipeError(
            f"`{path}` is a Python script, not a recipe",
            f'write a TOML file with name = "script" and file = "{path.name}" in [task], and give that',
        )
    try:
        text = files.read_text(path)
    except FileNotFoundError as error:
        similar = nearest_file(path, {file.name for file in path.parent.glob("*.toml")})
        raise RecipeError(f"there is no recipe `{path}`", similar or "`quorate list` shows the ready ones") from error
    except OSError as error:
        hint = None
        if (path / "run.json").is_file():
            hint = f"it is the folder of a run: quorate resume {files.quote_path(path)}"
        raise RecipeError(f"recipe `{path}` can't be read: {error}", hint) from error
    if is_stored or (path.name == "recipe.toml" and path.with_name("run.json").is_file()):
        text = translate_old_keys(text, path.stem)
    return path, text


def translate_old_keys(text: str, name: str) -> str:
    """Return a stored recipe's text with the current names of the keys and tables that version 0.1 wrote.

    Raises:
        RecipeError: if it is not valid TOML.
    """
    stored = parse_tables(text, name)
    whole = _rename_keys(stored, OLD_TABLES)
    for key, model in SETTINGS.items():
        if isinstance(whole.get(key), dict):
            whole[key] = _rename_keys(whole[key], old_keys(model))
    if whole == stored:
        return text
    return files._format_recipe(whole)


def _rename_keys(table: Mapping[str, Any], old_names: Mapping[str, str]) -> dict[str, Any]:
    """Return a table with current keys. An old key beside its current one stays, so that it is refused."""
    new_names = {old: new for new, old in old_names.items() if new not in table}
    return {new_names.get(key, key): value for key, value in table.items()}


def parse(text: str, name: str, folder: Path) -> Recipe:
    """Read a recipe from TOML text; see `load`."""
    return resolve(parse_tables(text, name), name, folder)


def parse_tables(text: str, name: str) -> dict[str, Any]:
    """Return the tables of a recipe's text, unchecked.

    Raises:
        RecipeError: if it is not valid TOML.
    """
    try:
        return files.parse_toml(text)
    except tomllib.TOMLDecodeError as error:
        curly = "type straight quotation marks" if set(text) & set("\u2018\u2019\u201c\u201d\u201e") else None
        raise RecipeError(f"recipe `{name}` is not valid TOML: {error}", curly) from error


def resolve(whole: Mapping[str, Any], name: str, folder: Path) -> Recipe:
    """Validate a recipe's tables, fill in defaults, and return the `Recipe`; see `load`."""
    known = ["seed", "workers", "plan", *PARTS, *SETTINGS]
    for key in whole:
        if key not in known:
            raise RecipeError(f"unknown key `{key}` in recipe `{name}`", suggest_key(key, known, OLD_TABLES))
    seed = registry.convert_value("`seed`", Seed, whole.get("seed", 0))
    workers = registry.convert_value("`workers`", int, whole.get("workers", 8))
    if workers < 1:
        raise RecipeError(f"a run needs at least one worker, got workers = {workers}", "workers = 8")
    sizes.require_workers(workers)
    sizes.require_sizes(whole, folder)
    if "program" not in whole:
        raise RecipeError(f"recipe `{name}` has no [program]", suggestion("", registry.names("program")))
    is_regression = isinstance(whole["program"], Mapping) and _declares_regression(whole["program"], folder)
    is_evaluation = isinstance(whole["program"], Mapping) and _declares_evaluation(whole["program"], folder)
    if is_regression:
        whole = regression_recipe.add_defaults(whole, folder)
        if "plan" in whole or "plan" in whole["task"]:
            from quorate.runs.recipe.plans import apply_plan

            whole = apply_plan(whole, folder)
    else:
        regression_recipe._refuse_in_other_programs(whole, folder, is_evaluation)
    if is_evaluation:
        from quorate.runs.recipe import evaluation_recipe

        whole = evaluation_recipe.add_defaults(whole, folder)
    tables = _read_component_tables(whole)
    program = registry.find("program", tables["program"].get("name"), folder)
    if "optimizer" not in whole and (complete := get_traits(program).default_training):
        added = complete(tables["program"])
        whole = {**added, **whole, "program": added["program"]}
        tables = _read_component_tables(whole)
    epochs = None
    accepted = registry.settings(program)
    if "epochs" in tables["program"] and "epochs" not in accepted and "steps" in accepted:
        tables["program"], epochs = _extract_epochs(tables["program"])
    refuse_misplaced(tables["program"], accepted)
    used = component_arguments(program).values()
    tables |= {kind: table for kind, table in find_default_tables(program).items() if kind not in whole}
    for kind in set(OF_PROGRAM) - set(used):
        if kind in whole:
            hint = f"leave out [{kind}]"
            if kind in accepted and kind in _ANNOTATIONS:
                hint = f"annotate the program's argument `{kind}` with `{_ANNOTATIONS[kind].replace(':', '.')}`"
            raise RecipeError(f"program `{tables['program']['name']}` has no use for [{kind}]", hint)
        tables.pop(kind, None)
    has_own_training = builders.leaves_training_to_task(tables, folder)
    if "optimizer" in used and "optimizer" not in tables and not has_own_training:
        raise RecipeError(f"program `{tables['program']['name']}` needs an [optimizer]", builders.OPTIMIZER)
    settings = _read_settings(whole)
    filled_in = {kind: fill_defaults(kind, table, folder) for kind, table in tables.items()}
    if has_own_training:
        from quorate.runs.recipe import own_training

        own_training.require_possible(whole, settings, folder)
        filled_in = own_training.without_local_steps(filled_in)
    is_default = "cohort" in filled_in["program"] and "cohort" not in tables["program"]
    if is_default and (is_regression or is_evaluation or filled_in["program"]["cohort"] > workers):
        filled_in["program"]["cohort"] = workers  # a round of all clients, if there are few
    if is_regression:
        regression_recipe.refuse_without_effect(filled_in, settings, folder)
    recipe = Recipe(name, folder, seed, workers, filled_in, epochs=epochs, has_default_cohort=is_default, **settings)
    check(recipe)
    return _adjust_record_intervals(recipe)


def _read_component_tables(whole: Mapping[str, Any]) -> dict[str, Any]:
    """Return the table, or the list of tables, of each kind of component that the recipe or a default names."""
    tables: dict[str, Any] = {}
    for kind in PARTS:
        table = whole.get(kind, DEFAULTS.get(kind))
        if kind in OF_LISTS:
            if not isinstance(table, list) or not all(isinstance(each, Mapping) for each in table):
                raise RecipeError(f"{kind}s are written as [[{kind}]], one table each, in their order")
        elif kind == "learning_rate" and isinstance(table, list) and table:
            if not all(isinstance(each, Mapping) for each in table):
                raise RecipeError(
                    "learning rates are written as [[learning_rate]], one table each; they are multiplied"
                )
        elif table is not None and not isinstance(table, Mapping):
            raise RecipeError(f"`{kind}` must be a table, got {table!r}", f'[{kind}]\nname = "..."')
        if table is not None:
            tables[kind] = table
    return tables


def _read_settings(whole: Mapping[str, Any]) -> dict[str, Any]:
    """Validate the tables that name no component, and return them by their fields in `Recipe`."""
    if "adversary" in whole and whole.get("attack") is None:
        raise RecipeError("[adversary] needs an [attack]", '[attack]\nname = "sign_flip"')
    settings = {
        _FIELDS.get(key, key): validate_settings(key, model, whole.get(key, {})) for key, model in SETTINGS.items()
    }
    if whole.get("early_stopping") == {}:  # so that it is noticed, as one with other keys than `metric` is
        settings["early_stopping"] = EarlyStoppingSettings(mode="auto")
    sizes.require_cluster(settings["cluster"])
    return settings


def _adjust_record_intervals(recipe: Recipe) -> Recipe:
    """Return the recipe with its checkpoint and evaluation intervals rounded up to the program's barriers, as needed.

    Federations have few rounds, which take long: by default, the model is evaluated about 50 times.
    """
    plan = recipe.plan(recipe.workers)
    record = recipe.record
    rounds = getattr(recipe.program, "keywords", {}).get("rounds")
    if plan.federated and rounds is not None and "evaluate" not in record.model_fields_set:
        return replace(recipe, record=record.model_copy(update={"evaluate": max(1, rounds // _EVALUATIONS)}))
    asked = {"checkpoint": record.checkpoint}
    if plan.evaluates_at_barriers:
        asked["evaluate"] = record.evaluate
    possible = {name: ceil(every / plan.barrier) * plan.barrier for name, every in asked.items()}
    if possible == asked:
        return recipe
    rounded = record.model_copy(update=possible)
    if "evaluate" not in record.model_fields_set:
        rounded.model_fields_set.discard("evaluate")  # it is still the default, which grows with the data
    return replace(recipe, record=rounded)


def _extract_epochs(program: Mapping[str, Any]) -> tuple[dict[str, Any], int]:
    """Return the program's table without `epochs`, and the number of epochs; `steps` is 1 until it is known."""
    if "steps" in program:
        raise RecipeError("[program] has `steps` and `epochs`", "leave out one of them")
    epochs = registry.convert_value("[program] `epochs`", int, program["epochs"], "epochs = 10")
    if epochs < 1:
        raise RecipeError(f"`epochs` is a number of passes over the training data; got {epochs}", "epochs = 10")
    return {key: value for key, value in program.items() if key != "epochs"} | {"steps": 1}, epochs


def check(recipe: Recipe) -> None:
    """Validate a recipe by building every component and checking that they fit together.

    Raises:
        RecipeError: if one can't be built, or they don't fit together.
    """
    part = registry.find("task", recipe.tables["task"].get("name"), recipe.folder)
    builders.task_function(recipe.tables["task"], recipe.folder, None)
    builders.require_kind(
        get_type_hints(part).get("return"), recipe.tables["task"], recipe.tables["program"], recipe.folder
    )
    _ = recipe.partition, recipe.exchange
    plan = recipe.plan(recipe.workers)
    if plan.replicated_data:
        builders.require_replicable(recipe.tables, recipe._adversary, recipe.epochs, recipe.folder)
    for setting in recipe._find_unused_settings(recipe.workers):
        if setting.consequence is Consequence.INVALID:
            raise setting.make_error(recipe.tables["program"]["name"])
    builders.require_possible_rules(recipe.buffers, recipe.early_stopping, recipe.tables["program"]["name"], plan)
    has_noise = recipe.privacy.noise_multiplier > 0 or recipe.privacy.example_noise_multiplier > 0
    if recipe.early_stopping.metric is not None and has_noise:
        raise RecipeError(
            "[early_stopping] selects a model by metrics that have no noise, which would break differential privacy",
            "leave out [early_stopping]",
        )
    if recipe.unfreeze.first_steps:
        builders.require_unfreezing(recipe.tables["program"]["name"], plan)
    if plan.collective and not plan.federated:
        builders.require_within_tolerance(recipe.exchange.aggregator, plan.trainers)
    adversary = recipe.adversary(recipe.workers)
    if adversary is not None and adversary.deviates and not plan.federated:
        name = recipe.tables["attack"]["name"]
        raise RecipeError(f"`{name}` is an attack by clients of a federation", 'name = "federated" in [program]')
    if recipe.needs_bits(recipe.workers) and recipe.simulator.batching == "vectorised":
        instead = "tolerance = 0.01 in [program]" if plan.exact else 'commitments = "digests" in [record]'
        raise RecipeError(
            "replies will be recomputed and must be bit-identical, but vectorised clients round differently",
            f'batching = "exact" in [simulator], or {instead}',
        )
    if "plan" in recipe.tables["task"]:
        from quorate.runs.recipe.plans import require_known_settings

        require_known_settings(recipe)
    _try_components(recipe)
    if not plan.collective:
        builders.require_collective_communication(recipe.exchange, recipe.tables["program"]["name"])
    if recipe.study != StudySettings():
        registry.load_component(builders.TABLES, "check_study")(recipe)
    if recipe.privacy._keeps_results and (request := find_request_by_site(recipe)):
        raise RecipeError(
            f"{request} gives the server results about single sites, but [privacy] has `results_by_client = false`",
            "leave out one of the two settings",
        )


def find_request_by_site(recipe: Recipe) -> str:
    """Return the setting that asks for results by site, from which the server can derive a site's sums; "" if none."""
    if recipe.tables["program"].get("site_effects"):
        return "`site_effects` in [program]"
    return "`leave_one_site_out` in [study]" if recipe.study.leave_one_site_out else ""


def _try_components(recipe: Recipe) -> None:
    """Check the number of steps, and call the components that are functions, which check their settings then."""
    keywords = recipe.program.keywords if isinstance(recipe.program, partial) else {}
    if "period" in recipe.tables:
        from quorate.training.sync_periods import stateful

        period = stateful(keywords["period"])
        period.due(period.init(), 1)
    if "learning_rate" in recipe.tables:
        keywords["learning_rate"](0, recipe.workers)
    if "topology" in recipe.tables:
        from quorate.exchange import topology_checks

        topology_checks.row(keywords["topology"], 0, recipe.workers, 0)
    steps = recipe.steps
    if steps is not None and steps < 1:
        raise RecipeError(f"`steps` must be at least 1, got {steps}", "steps = 300")
    if recipe.availability is not None:
        recipe.availability(0, Rand(recipe.seed)).next_change(0.0)
