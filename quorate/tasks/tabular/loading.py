"""Turns the selected rows of a table into the data of a task."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import numpy as np
import torch

from quorate.core.errors import DataError, RecipeError
from quorate.tasks import Data
from quorate.tasks.columns import ByName
from quorate.tasks.columns.derived_choice import Distribution, add_derived, drop_derived
from quorate.tasks.columns.earlier_runs import began_before_0_10
from quorate.tasks.columns.encoding import Feature, _choose_dtype, list_assumptions
from quorate.tasks.columns.holidays import find_holidays
from quorate.tasks.columns.notes import CountNote
from quorate.tasks.common.split_options import get_split_options
from quorate.tasks.common.table_facts import TableFacts
from quorate.tasks.data.absent import absent
from quorate.tasks.data.stratified import Splitter
from quorate.tasks.data.test_share import TEST_SHARE
from quorate.tasks.data.training_facts import get_training_facts
from quorate.tasks.disclosure.tables import site_checks
from quorate.tasks.records import Records
from quorate.tasks.tabular.events import merge_other_classes
from quorate.tasks.tabular.facts import collect_facts
from quorate.tasks.tabular.fitting import describe_target, fit_features, fit_target, summarize
from quorate.tasks.tabular.formula_inputs import choose_inputs, sort_codes
from quorate.tasks.tabular.leaks import warn_of_leaks
from quorate.tasks.tabular.samples import RecordBuilder, build_data, build_empty_records
from quorate.tasks.tabular.selection import Roles, Selection, Source, count_by_owner, select_rows
from quorate.tasks.tabular.splitting import Part, find_parts, split_part


@dataclass(frozen=True)
class Loaded:
    """The split and encoded data of the task `table`.

    Args:
        stored_features: The features as the run's recipe holds them, which don't depend on the model.
        features: The features by which the inputs were encoded.
        records: The records of the training and the test data.
        rows: The number of rows by which the default weight decay is divided.
        class_counts: The number of rows of each class in `file`.
        without_target: The number of rows without a target, by owner.
        not_selected: The number of rows that don't meet the conditions, by owner.
        splitter: Makes further splits; None for old runs, and without data.
        notes: Remarks on what was assumed or left out; the last one is a summary.
    """

    stored_features: Sequence[Feature]
    features: Sequence[Feature]
    train: Data
    test: Data
    records: tuple[Records, Records]
    rows: int
    class_counts: Sequence[int] = ()
    without_target: dict[int, int] = field(default_factory=dict)
    not_selected: dict[int, int] = field(default_factory=dict)
    splitter: Splitter | None = None
    notes: Sequence[str] = ()
    _facts: TableFacts | None = None


def build_absent(features: Sequence[Feature], is_linear: bool, error: DataError, _roles: Roles | None = None) -> Loaded:
    """Return placeholder data with the right shapes, for a machine that does not have the table."""
    roles = _roles or Roles(features[-1].name)
    adapted = _adapt_to_model(features, roles, is_linear)
    inputs = choose_inputs(adapted, roles._formula)[:-1]
    width = sum(each.width for each in inputs)
    dtype = torch.int64 if features[-1].categories else torch.float32
    train, test = absent(width, dtype, error, _choose_dtype(inputs))
    empty = build_empty_records(len(features) - 1)
    return Loaded(features, adapted, train, test, (empty, empty), len(train))


def load_table(
    source: Source,
    rows: Selection,
    roles: Roles,
    given: Sequence[Feature],
    file: str | Sequence[str],
    test_file: str | Sequence[str],
    share: float | None,
    seed: int | None,
    is_linear: bool,
    _derives_inputs: bool = False,
) -> Loaded:
    """Split the rows, fit the features on the training rows, and encode all of them.

    Args:
        rows: The selected rows of `file`.
        given: The recipe's features; empty if they follow from the data.
        share: The fraction of the rows to hold out, from the recipe's `test`; None if it states none.
        seed: The seed of the splits; None for the recipe's.
        is_linear: Whether the model is linear, so that numbers are not clipped.
        _derives_inputs: Whether features that follow from the data get derived inputs.
    """
    options = get_split_options()
    is_default = share is None or (options.overrides_test and share == TEST_SHARE)
    if share is None:
        share = TEST_SHARE
    units = {name: each._value_unit for name, each in rows.columns.items() if each._value_unit}
    test_source = replace(source, _units=tuple(units.items()))
    tested = select_rows(test_source, test_file, roles, rows) if test_file else None
    judged = _judge_features(rows, roles, given, is_linear)
    if tested is not None:
        _judge_features(tested, roles, judged, is_linear)
    target = judged[-1] if judged else fit_target(rows.columns, roles)
    merged = merge_other_classes(target, roles.event)
    whole, test, warnings = find_parts(rows, tested, roles, merged, options.separate_owners, source.is_old)
    notes, splitter = [*rows.notes, *(tested.notes if tested is not None and not source.is_old else ())], None
    if not source.is_old or roles.group:
        replaces_held_out = test is None and share > 0 and options.held_out > 0
        splitter = Splitter(options.seed if seed is None else seed, bool(target.categories), replaces_held_out)
        if replaces_held_out:
            if is_default:
                share = options.held_out
            notes.append(f"a client with its own test rows ({share:.0%} of the table) holds out no further ones")
    train, test = split_part(whole, share, splitter) if test is None else (whole, test)
    _require_complete_rows(train, roles, given)
    stored = judged or fit_features(rows.columns, roles, target, None if source.is_old else train.rows, is_linear)
    if not given and not began_before_0_10():
        stored = [_add_unit(each, rows) for each in stored]
    if _derives_inputs and not judged:
        stored = _fit_derived(stored, train)
    features = _adapt_to_model(stored, roles, is_linear)
    inputs = choose_inputs(features, roles._formula)
    notes += list_assumptions(rows.columns, stored)
    notes += _describe_holidays(features)
    if not source.is_old:
        notes += [*describe_target(rows.columns[target.name], merged), *warnings, *warn_of_leaks(train, features)]
    if roles.group and train.person is not None and test.person is not None:
        counts = len(np.unique(train.person)), len(np.unique(test.person))
        notes.append(
            CountNote(f"groups by `{roles.group}`: {counts[0]:,} for the training, {counts[1]:,} for the test")
        )
    builder = RecordBuilder(source, file, roles, features)
    test_builder = builder if tested is None else RecordBuilder(test_source, test_file, roles, features, len(rows))
    return Loaded(
        stored,
        features,
        build_data(train, inputs),
        build_data(test, inputs),
        (builder.build(train), test_builder.build(test)),
        len(train.rows if source.is_old else whole.rows),
        whole.y.bincount(minlength=len(merged.categories)).tolist() if target.categories else (),
        count_by_owner(np.delete(rows.owner, whole.rows)),
        rows.not_selected,
        splitter,
        [*notes, *summarize(rows, roles, features, len(rows) - len(whole.rows))],
        collect_facts(rows, roles, target) if is_linear else None,
    )


def _add_unit(feature: Feature, rows: Selection) -> Feature:
    """Return a feature with the unit of its numbers, by which any machine converts new rows."""
    unit = rows.columns[feature.name]._value_unit
    return feature.model_copy(update={"unit": unit}) if unit and feature.kind == "number" else feature


def _fit_derived(features: Sequence[Feature], train: Part) -> Sequence[Feature]:
    """Return the features with the derived inputs that suit the training rows, as far as real sites could agree."""
    facts = get_training_facts()

    def read(feature: Feature) -> np.ndarray:
        return train.selection.columns[feature.name].values.to_numpy()[train.rows]

    def describe(feature: Feature) -> Distribution:
        if facts.has_noise:
            return Distribution.from_scale(feature)
        values = read(feature)
        found = Distribution.from_values(values[~np.isnan(values)])
        return found._replace(has_times=found.has_times or facts.is_federated)  # which counts don't show

    predictors = add_derived(features[:-1], describe, len(train.rows), is_exact=not facts.has_noise)
    if not facts.may_inspect_rows or facts.scores_training_rows:  # holidays are chosen by the targets
        return *predictors, features[-1]
    has_mean = len(features[-1].categories) <= 2
    for place, feature in enumerate(predictors):
        if feature.season and has_mean:
            holidays = find_holidays(read(feature), train.y.double().numpy())
            predictors[place] = feature.model_copy(update={"holidays": holidays})
    return *predictors, features[-1]


def _describe_holidays(features: Sequence[Feature]) -> list[str]:
    """Return a note on holidays if scores are reported on parts of the training rows.

    Raises:
        RecipeError: If the recipe has holidays then, which these rows' targets may have chosen.
    """
    facts = get_training_facts()
    if not facts.scores_training_rows:
        return []
    for feature in (each for each in features if each.holidays):
        if began_before_0_10():
            return []
        raise RecipeError(
            f"`features` has `holidays` for `{feature.name}`. If a run on these rows has chosen them, it has seen the"
            " targets that are now held out, and validation scores would be too good",
            "remove `holidays` from [[task.features]], and give known holidays a column of the table; or validate on a"
            " `test_file`",
        )
    if facts.may_inspect_rows and any(each.season for each in features):
        return ["dates get no inputs for holidays, since the held-out targets would choose them"]
    return []


def _judge_features(rows: Selection, roles: Roles, given: Sequence[Feature], is_linear: bool) -> Sequence[Feature]:
    """Return the recipe's features; a site with rules checks them on its whole table.

    Until the sites have agreed, it fits provisional ones on the whole table, so that its decision does not depend on
    whether a column varies in the selected rows.
    """
    gate = site_checks.get_site_gate()
    table = rows.unfiltered
    if gate is None or table is None:
        return given
    if given:
        site_checks.require_features(gate, table, given)
        site_checks.require_target(table, given[-1], roles.conditions)
        return given
    outcome = site_checks.apply_own_conditions(table[roles.target], roles.conditions)
    target = fit_target(ByName({**table, table.resolve_name(roles.target): outcome}), roles)
    site_checks.require_target(table, target, roles.conditions)
    features = fit_features(table, roles, target, None, is_linear)
    for each in features[:-1]:
        if each.kind == "category" and table[each.name].kind == "number":  # the recipe lists its codes
            site_checks.require_few_levels(gate, table[each.name])
    return features


def _require_complete_rows(train: Part, roles: Roles, given: Sequence[Feature]) -> None:
    """At a site with rules, refuse a study for which too few people have complete training rows."""
    gate = site_checks.get_site_gate()
    if gate is None or not gate.rules.needs_complete_rows:
        return
    columns = train.selection.columns
    needed = [columns[each.name].with_categories(each.categories) for each in given]
    if not given:
        needed = [columns[name] for name in (roles.target, *roles.predictors)]
    if roles.time:
        needed.append(columns[roles.time])
    site_checks.require_people(gate, needed, gate.rules.min_people, train.rows)


def _adapt_to_model(features: Sequence[Feature], roles: Roles, is_linear: bool) -> Sequence[Feature]:
    """Return the features with two classes if the recipe names an event, and with plain numbers in a linear model."""
    predictors = features[:-1] if roles._formula is None else sort_codes(features[:-1])
    features = *predictors, merge_other_classes(features[-1], roles.event)
    if not is_linear:
        return features
    unlimited = (
        each if each.kind == "category" else drop_derived(each).model_copy(update={"limited": False})
        for each in features[:-1]
    )
    return *unlimited, features[-1]
