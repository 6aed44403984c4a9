"""The predictions of a fitted regression that the program `evaluation` scores."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from quorate.federated.held_out import convert_outputs
from quorate.statistics import Site
from quorate.statistics.inputs.design import RegressionSettings, build_design
from quorate.statistics.inputs.models import Models
from quorate.statistics.regression.validation import Scheme
from quorate.tasks.records import Floats, Records, Schema


def build_scheme(schema: Schema) -> Scheme:
    """Return the validation of the regression that a schema describes.

    Raises:
        RecipeError: If the columns don't fit its family.
    """
    assert schema._scored_family is not None
    return Scheme(build_design(schema, RegressionSettings(schema._scored_family), 1), Models(), "external")


def predict_complete_rows(site: Site, schema: Schema, parameters: Floats) -> tuple[Records, Floats]:
    """Return a site's complete rows and their predictions (n,), both on the scale of the formula's outcome."""
    assert site.predict is not None
    design = build_scheme(schema).design
    records = design.select_complete(site.test)
    # Equal rows must tie in an AUC or a concordance, but rounding depends on a row's place in its batch.
    _, first, inverse = np.unique(records.values, axis=0, return_index=True, return_inverse=True)
    outputs = site.predict(parameters, records.select(first))[inverse.reshape(-1)]
    if design.family == "logistic":
        return records, convert_outputs(outputs, schema)
    if design.family == "cox":  # a hazard that overflows still ranks highest
        return records, np.minimum(outputs, np.finfo(np.float64).max)
    return replace(records, target=design.read_outcome(records)), outputs.reshape(-1)
