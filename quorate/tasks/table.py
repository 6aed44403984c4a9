"""Predict a column of your own table: a CSV file, a workbook or Parquet, as people and programs save them.

Each column's kind is inferred: numbers, dates or categories. Keys, free texts and constant columns are left out.
`quorate data FILE` shows how columns are read, and writes `site.toml`, in which you resolve what the cells leave
ambiguous.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any, Literal

import torch
from pydantic import ValidationError
from torch import nn
from torch.nn import functional

from quorate.core.doubts import DoubtNote
from quorate.core.errors import DataError, MissingFile, RecipeError
from quorate.core.registry import ADDED
from quorate.core.warning_kinds import DataLimit
from quorate.tasks import Task, TaskProperties
from quorate.tasks.columns import ByName, measures, normalize_name
from quorate.tasks.columns.conditions import parse_conditions
from quorate.tasks.columns.derived_choice import compute_extra_decay
from quorate.tasks.columns.earlier_runs import began_before_0_6, began_before_0_10
from quorate.tasks.columns.encoding import Feature, list_surprises
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.tables import _describe_reading, find_files, find_trained_mapping
from quorate.tasks.columns.trained import TrainedColumns, measure_ranges
from quorate.tasks.common.signature import RANGES, get_fitted
from quorate.tasks.common.split_options import get_split_options
from quorate.tasks.data.absent import require_wanted
from quorate.tasks.data.new_rows import Decision
from quorate.tasks.data_gate import get_gate
from quorate.tasks.disclosure.tables.plan import PlannedStudy, read_plan
from quorate.tasks.disclosure.tables.plan_outcomes import add_outcomes
from quorate.tasks.formula.parsing import parse_formula
from quorate.tasks.readers.old_reading import is_old_reading
from quorate.tasks.records import TaskRecords
from quorate.tasks.tabular.fitting import holds_counts
from quorate.tasks.tabular.formula_inputs import choose_inputs, convert_ranges
from quorate.tasks.tabular.loading import Loaded, build_absent, load_table
from quorate.tasks.tabular.models import Scaled, _choose_gain, build_model
from quorate.tasks.tabular.outcome import (
    balance_classes,
    describe_class_weights,
    find_event,
    list_class_weights,
    require_two_classes,
)
from quorate.tasks.tabular.prediction import TableReader
from quorate.tasks.tabular.repeated_ids import (
    describe_found_group,
    find_cluster_problem,
    find_group,
    require_known_people,
)
from quorate.tasks.tabular.samples import build_schema
from quorate.tasks.tabular.selection import Roles, Selection, Source, select_rows

WEIGHT_DECAY = 5.0
"""The default L2 penalty on the loss summed over all rows, so that small tables are regularized more strongly."""
_YEAR_200 = -646_479  # days since 1970

_Scaled = Scaled  # as models that version 0.3 has pickled name it


@TaskProperties(sample="one row of the table", reads_table=True, model_settings={"hidden": "mlp", "init_gain": "mlp"})
def table(
    *,
    file: str | Sequence[str],
    target: str,
    recipe_folder: Path,
    data: Path | None = None,
    test_file: str | Sequence[str] = (),
    test: float | None = None,
    owner: str = "",
    model: str = "mlp",
    hidden: int = 64,
    l2: float | None = None,
    sheet: str = "",
    encoding: str = "",
    site: str = "site.toml",
    categories: dict[str, list[str]] | None = None,
    features: Sequence[Mapping[str, Any]] = (),
    predictors: Annotated[list[str] | None, ADDED] = None,
    rows: Annotated[dict[str, Any] | None, ADDED] = None,
    group: Annotated[str, ADDED] = "",
    time: Annotated[str, ADDED] = "",
    event: Annotated[str | int | bool | None, ADDED] = None,
    threshold: Annotated[float | None, ADDED] = None,
    class_weights: Annotated[Literal["balanced"] | dict[str, float] | None, ADDED] = None,
    split_seed: Annotated[int | None, ADDED] = None,
    preprocessing: Annotated[Literal["auto", "0.5", "0.3"], ADDED] = "auto",
    formula: Annotated[str, ADDED] = "",
    entry: Annotated[str, ADDED] = "",
    subgroup: Annotated[dict[str, str | int | bool] | None, ADDED] = None,
    plan: Annotated[dict[str, Any] | None, ADDED] = None,
    init_gain: Annotated[float | None, ADDED] = None,
    regression: Annotated[dict[str, Any] | None, ADDED] = None,
    independent_rows: Annotated[bool, ADDED] = False,
) -> Task:
    """Predict a column of a table from the others.

    Args:
        file: the table, below the data folder: `.csv`, `.tsv`, `.xlsx`, `.xls`, `.ods`, `.parquet`, or a file of
            Stata, SPSS or SAS; or several files with the same columns, or a pattern such as "*.csv".
        target: the column to predict: categories, or numbers.
        recipe_folder: the folder in which a model of your own is looked up.
        test_file: the file or files with the test rows; (): they are held out from `file`.
        test: the fraction of each owner's rows, or groups, that is held out for the test if there is no `test_file`; 0
            for none; None: a federation's `held_out`, or else 0.2. The split is stratified by the target.
        owner: the column that names each row's owner, for `[partition] name = "natural"`; "": each file is one owner's.
        model: "mlp", with a hidden layer; "linear"; or your own function: "net.py:Net" is called with the numbers of
            inputs and outputs.
        hidden: units of the hidden layer.
        l2: weight decay: adds l2/2 * |parameters|^2 to the loss; None: 5, plus 0.15 for each input that is derived
            from a number or date, divided by the number of selected rows of `file` that have a target.
        sheet: the workbook sheet to read; "": the largest visible one.
        encoding: the encoding of a text file, such as "cp1250"; "": it is detected.
        site: the name of the file, in the table's folder or above it, in which the table's owner describes columns.
        categories: the known categories of some columns, by column name; needed with differential privacy, where no
            site of a federation discloses the names of rare ones. A study merges a rare one with its neighbour in the
            list. None: they are taken from the data.
        features: the encoding of each input column and, last, of the target; (): derived from the data, and stored with
            the run.
        predictors: the columns from which the target is predicted; None: all that a model can use.
        rows: the conditions that a row must meet, by column: a value, a list of values, or a table with `min`, `max`,
            `above`, `below`, `in`, `not` or `missing`.
            A missing value meets only `missing = true`.
        group: the column that identifies a person. No split separates the rows of one group. "": a column with a name
            such as `patient_id`, if its values repeat.
        time: the column with the time until the event or censoring, or with the exposure of a count. It is never a
            predictor.
        event: the class that counts as the event, while all others count as none; None: of two classes, one like
            "yes", or else the second one.
        threshold: the probability at or above which the event is predicted, by `predict`, `serve` and metrics with
            intervals, but not by `test accuracy` and F1; None: 0.5.
        class_weights: the weights of classes in the loss, by name; or "balanced", which gives all classes the same
            total weight. They multiply a class's odds by about its weight.
        split_seed: the seed of the splits alone, so that runs with other seeds have the same test rows; None: the
            recipe's.
        preprocessing: "0.5" gives each number or date a single input. "0.3" also has its own rules for reading cells
            and splitting rows, and limits the inputs of a linear model. `docs/upgrading.md` says when you need them.
        formula: the model of a regression, such as "died ~ age + log(creatinine) + arm * sex". In a recipe, it
            replaces `target` and `predictors`.
        entry: for a regression, the column with the time after which a row is at risk, on the scale of `time`.
        subgroup: the people to whom a regression is fitted, as a value of one of its plan's `subgroups`, such as
            {sex = "female"}; None: all.
        plan: the recipe's [plan], which is moved here when the recipe is read.
        init_gain: the factor, from 1 to 100, by which "mlp" starts with larger output weights, so that few steps of
            Adam suffice; SGD can diverge with it. None: derived with `features` for a small table and an optimizer
            like Adam, outside federations, and stored with the run.
        regression: the kind of regression that `evaluation` scores, which is taken from the run in `weights`.
        independent_rows: whether each row counts as a different person, although a column looks like repeated ids.

    Returns:
        A task with x (n, inputs), float32, and y (n,): int64 classes, or float32 numbers.

    Raises:
        RecipeError: if a setting is out of range.
        DataError: if a file can't be read, a cell can mean two things, or there is no such column.
    """
    given = tuple(map(_parse_feature, features))
    roles = _build_roles(target, owner, group, time, predictors, rows, categories, entry, event, formula)
    roles = replace(_add_plan(roles, plan, subgroup), _are_independent=independent_rows)
    _require_settings(roles, given, test, threshold, class_weights)
    if init_gain is not None and not 1 <= init_gain <= 100:
        raise RecipeError(f"`init_gain` must be from 1 to 100; got {init_gain}", "init_gain = 4, or leave it out")
    old_reading = is_old_reading() or any(each.kind == "date" and each.center < _YEAR_200 for each in given)
    is_old = old_reading or get_split_options().is_old or preprocessing == "0.3"
    units = tuple((each.name, each.unit) for each in given if each.unit)
    source = Source(data, sheet, encoding, site, old_reading, is_old, _units=units)
    is_linear = model == "linear" and not is_old
    found_group = ""
    has_counts = False
    cluster_problem = None
    try:
        require_wanted()
        with source.reading():
            selected = select_rows(source, file, roles)
            cluster_problem = find_cluster_problem(selected, roles) if is_linear else None
            # The sites of a federation need the same `group`, and only a recipe can give them that.
            if not given and get_gate() is None and (found_group := find_group(selected, roles)):
                roles = replace(roles, group=found_group)
                selected = select_rows(source, file, roles)
            has_counts = is_linear and not began_before_0_10() and holds_counts(selected, target)
    except MissingFile as error:  # a server knows the features from its clients, and a trained model from its run
        if not given:
            raise
        loaded, owners = build_absent(given, is_linear, error, roles), dict[int, str]()
        fitted = get_fitted() or _describe_absent_table(data, file, site)
    else:
        derives = model != "linear" and preprocessing == "auto" and not is_old and not began_before_0_6()
        with source.reading():
            loaded = load_table(source, selected, roles, given, file, test_file, test, split_seed, is_linear, derives)
        if init_gain is None and model == "mlp" and derives and not given:
            init_gain = _choose_gain(len(loaded.train), loaded.features[:-1])
        owners = dict(enumerate(selected.owner_names, 1) if owner else enumerate(map(str, find_files(data, file))))

        used = [selected.columns[each.name] for each in loaded.features]
        fitted = get_fitted() or {
            "columns": _describe_reading(data, file, site, used).to_json(),
            RANGES: measure_ranges(selected.columns, loaded.features[:-1]),
        }
    trained = TrainedColumns.model_validate(fitted["columns"])
    answer = loaded.features[-1]
    section = "task" if roles._planned is None else "plan"
    if threshold is not None:
        require_two_classes(answer, "threshold", section)
    index, notes = find_event(answer, event, section)
    schema = build_schema(loaded.features, roles, index, 0.5 if threshold is None else threshold)
    schema = replace(schema, _classes=loaded.stored_features[-1].categories, _planned=roles._planned)
    if regression is not None:
        schema = replace(schema, _scored_family=regression["family"])
        if not loaded.train.absent:  # a site may spell a category otherwise than those that fitted the model
            categorical = [each for each in loaded.features[:-1] if each.kind == "category"]
            notes += _require_known_categories(selected, categorical)
    if answer.merged:
        notes.append(f"`{answer.name}` has more than two classes: {answer.categories[0]} counts as no event")
    inputs = choose_inputs(loaded.features, roles._formula)
    ranges = fitted.get(RANGES, {})
    if formula:
        ranges = convert_ranges(loaded.features, ranges)
    is_released = is_old and event is None and threshold is None  # such a run predicts as it did
    decision = None if index is None or is_released else Decision(index, schema.threshold)
    if l2 is None:
        l2 = (WEIGHT_DECAY + compute_extra_decay(inputs[:-1])) / loaded.rows
    width, outputs = sum(each.width for each in inputs[:-1]), len(answer.categories) or 1
    stored = [each.model_dump(mode="json", exclude_defaults=True) for each in loaded.stored_features]
    settled: dict[str, Any] = {"features": stored, "l2": l2}
    if init_gain is not None:
        settled["init_gain"] = init_gain
    if found_group:
        settled["group"] = found_group
        notes.append(describe_found_group(found_group))
    task = Task(
        model=lambda: build_model(model, width, outputs, hidden, recipe_folder, inputs[:-1], init_gain),
        loss=functional.cross_entropy,
        train=loaded.train,
        test=loaded.test,
        metrics=(
            measures.classification_metrics(answer.categories, 1 if decision is None else decision.event)
            if answer.categories
            else measures.regression_metrics()
        ),
        l2=l2,
        settled=settled,
        notes=[*loaded.notes[:-1], *([] if is_released else notes), *loaded.notes[-1:]],
        read_rows=TableReader(source, inputs, file, roles, decision, _trained=trained, _ranges=ranges),
        _fitted=lambda: fitted,
        records=TaskRecords(
            schema,
            *loaded.records,
            loaded.without_target,
            loaded.not_selected,
            loaded.splitter,
            owner_names=owners,
            _facts=loaded._facts,
            _has_counts=has_counts,
            _cluster_problem=cluster_problem,
        ),
    )
    if roles._planned is not None and not loaded.train.absent:
        assert task.records is not None
        task = replace(
            task, records=add_outcomes(task.records, roles._planned.plan, selected.columns, selected.unfiltered)
        )
    if class_weights is not None:
        return _weigh_classes(task, loaded, class_weights)
    if answer.categories:
        return task
    build = task.model
    return replace(
        task,
        model=lambda: nn.Sequential(build(), Scaled(answer.center, answer.scale)),
        loss=lambda output, y: functional.mse_loss(output / answer.scale, y / answer.scale),
    )


def _require_known_categories(selected: Selection, features: Sequence[Feature]) -> list[DataLimit]:
    """Refuse rows in which a category is common that the scored model does not know; return notes on rare ones."""
    notes = list_surprises(selected.columns, features)
    # At a site with rules, a refusal would tell whether a filter keeps one more person.
    may_refuse = selected.unfiltered is None or selected.columns is selected.unfiltered
    for note in notes:
        if isinstance(note, DoubtNote) and may_refuse and not began_before_0_10():
            raise DataError(f"the model can't be scored on these rows: {note}", note.remedy)
    return list(map(DataLimit, notes))


def _parse_feature(entry: Mapping[str, Any]) -> Feature:
    """Return an entry of the recipe's `features`; raise `RecipeError` if it is invalid."""
    try:
        return Feature.model_validate(entry)
    except ValidationError as error:
        first = error.errors()[0]
        problem = ": ".join([*map(repr, first["loc"]), first["msg"].removeprefix("Value error, ")])
        raise RecipeError(
            f"the entry {str(entry.get('name'))[:80]!r} of `features` is invalid: {problem[:200]}",
            "copy [[task.features]] from the recipe.toml of a run, or leave them out",
        ) from None


def _describe_absent_table(data: Path | None, file: str | Sequence[str], site: str) -> dict[str, Any]:
    """Return the fitted values on a machine without the table, which may have a `site.toml` for new rows."""
    if data is None or get_gate() is not None:
        return {"columns": {}}
    return {"columns": TrainedColumns.describe(data, find_trained_mapping(data, file, site).settings, ()).to_json()}


def shares(
    *,
    file: str | Sequence[str],
    target: str,
    data: Path | None,
    owner: str,
    sheet: str,
    encoding: str,
    site: str,
    **others: Any,
) -> tuple[ByName[Column], str]:
    """Return this site's predictor and target columns, and the target's name.

    A federation must agree on the encoding of these columns.

    They hold the rows that meet the recipe's conditions and have a target, including those that become test rows.
    """
    named = (others.get(key) for key in ("predictors", "rows", "categories", "entry", "event", "formula"))
    roles = _build_roles(target, owner, others.get("group", ""), others.get("time", ""), *named)
    roles = _add_plan(roles, others.get("plan"), others.get("subgroup"))
    is_old = is_old_reading() or others.get("preprocessing") == "0.3"
    source = Source(data, sheet, encoding, site, is_old_reading(), is_old)
    with source.reading():
        selected = select_rows(source, file, roles)
        require_known_people(selected, None, replace(roles, _are_independent=others.get("independent_rows", False)))
    columns = selected.columns
    used, listed = [*roles.list_predictors(columns), roles._get_target(columns)], ByName(roles.categories)
    known = columns[target].with_categories(listed[target]) if listed.has(target) else columns[target]
    if 0 < known.values.null_count() < len(known.values):
        used = [each.take(known.values.is_not_null().arg_true()) for each in used]
    return ByName({each.name: each for each in used}), target


def _build_roles(
    target: str,
    owner: str,
    group: str,
    time: str,
    predictors: Sequence[str] | None = None,
    rows: Mapping[str, Any] | None = None,
    categories: Mapping[str, Sequence[str]] | None = None,
    entry: str | None = None,
    event: str | int | bool | None = None,
    formula: str | None = None,
) -> Roles:
    """Combine a recipe's column names and row conditions into `Roles`, rejecting empty `predictors`."""
    if predictors is not None and not predictors:
        raise RecipeError("`predictors` is empty", "list at least one column, or leave it out to use all")
    listed = tuple(predictors or ())
    conditions = parse_conditions(rows or {})
    parsed = parse_formula(formula) if formula else None
    return Roles(target, owner, group, time, listed, conditions, categories or {}, entry or "", event, parsed)


def _add_plan(roles: Roles, table: Mapping[str, Any] | None, subgroup: Mapping[str, Any] | None) -> Roles:
    """Return the roles with the study's place in its analysis plan, if it has one."""
    if table is None and subgroup is None:
        return roles
    if table is None or roles._formula is None:
        raise RecipeError("`subgroup` and `plan` are for a regression with a [plan]", "select people with `rows`")
    if began_before_0_6():  # a server can claim this, and the site would read other rows
        raise RecipeError("a study of a plan can't read its table as an earlier release did", "begin a new run")
    plan = read_plan(table)
    design = plan.formulas[plan.find_outcome(roles._formula, roles.time, roles.entry)]
    return replace(roles, _planned=PlannedStudy(plan, design, plan.find_subgroup(subgroup)))


def _require_settings(
    roles: Roles, features: Sequence[Feature], test: float | None, threshold: float | None, class_weights: object
) -> None:
    """Raise `RecipeError` if a setting is out of range, or contradicts the recipe's `features`."""
    if test is not None and not 0 <= test < 1:
        raise RecipeError(f"`test` must be a fraction between 0 and 1; got {test}", "test = 0.2")
    if threshold is not None and not 0 < threshold < 1:
        raise RecipeError(f"`threshold` is a probability between 0 and 1; got {threshold}", "threshold = 0.2")
    names = [each.name for each in features[:-1]]
    roles.require_predictors(names, "features")
    listed = set(map(normalize_name, roles.predictors or names))
    if others := [name for name in names if normalize_name(name) not in listed]:
        raise RecipeError(f"`features` has `{others[0]}`, which `predictors` lacks", "leave out one of the settings")
    if features and features[-1].categories and class_weights == "balanced":
        raise RecipeError(
            'class_weights = "balanced" needs row counts, but with `features` no rows are counted',
            "write the weights by name, such as class_weights = {yes = 5}",
        )


def _weigh_classes(task: Task, loaded: Loaded, weights: Literal["balanced"] | Mapping[str, float]) -> Task:
    """Return the task with a class-weighted cross-entropy loss."""
    target = loaded.features[-1]
    named = balance_classes(target, loaded.class_counts) if isinstance(weights, str) else weights
    listed, note = list_class_weights(target, named)
    assert isinstance(task.read_rows, TableReader)
    return replace(
        task,
        read_rows=replace(task.read_rows, remarks=describe_class_weights(named)),
        loss=nn.CrossEntropyLoss(torch.tensor(listed)),
        settled={**task.settled, "class_weights": dict(named)},
        notes=[note, *task.notes],
    )
