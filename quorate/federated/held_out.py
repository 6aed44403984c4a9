"""The evaluation of a federation's trained model on its sites' test rows."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from scipy import special
from torch import Tensor

from quorate.statistics import Arrays, Procedure, Shapes, Site, Statistic
from quorate.statistics.evaluation import Outcome, build_statistics, evaluate, evaluate_gains
from quorate.statistics.results import Validation
from quorate.tasks.records import Floats, Records, Schema

_NAME = "held_out"
_PARAMETERS = "parameters"


def find_outcome(schema: Schema) -> Outcome:
    """Return what a trained model predicts: it is a classifier even if its table has a column of times."""
    return "binary" if schema.event is not None else "classes" if schema.target.categories else "number"


def convert_outputs(outputs: Floats, schema: Schema) -> Floats:
    """Return a model's outputs (n, ...) as the predictions of a `Predictor`; a single logit is the second class's."""
    if not schema.target.categories:
        return outputs.reshape(-1)
    if outputs.ndim == 1 or outputs.shape[1] == 1:
        outputs = np.stack([np.zeros(len(outputs)), outputs.reshape(-1)], axis=1)
    probabilities: Floats = special.softmax(outputs, axis=1)
    return probabilities if schema.event is None else probabilities[:, schema.event]


@dataclass(frozen=True)
class _FederatedModel:
    """Predicts a site's test rows by the server's model, or by the site's personal version of it."""

    schema: Schema
    parameters: int
    _reads_test_rows = True

    @property
    def argument_shapes(self) -> Shapes:
        """The shape of the query's only argument, the flat model parameters."""
        return {_PARAMETERS: (self.parameters,)}

    def predict(self, site: Site, arguments: Arrays) -> tuple[Records, Floats]:
        """Return a site's test rows and their predictions, given the model parameters in `arguments`."""
        assert site.predict is not None
        return site.test, convert_outputs(site.predict(arguments[_PARAMETERS], site.test), self.schema)


@dataclass(frozen=True)
class _OwnModel:
    """Predicts a site's test rows by the model that it has trained alone; NaN if it has none."""

    schema: Schema

    @property
    def argument_shapes(self) -> Shapes:
        """The shapes of the query's arguments: none, since each site uses its own model."""
        return {}

    def predict(self, site: Site, arguments: Arrays) -> tuple[Records, Floats]:
        """Return a site's test rows and the predictions of its locally trained model; NaN if it has none."""
        if site.predict_alone is None:
            outputs = np.full((len(site.test), len(self.schema.target.categories) or 1), np.nan)
        else:
            outputs = site.predict_alone(site.test)
        return site.test, convert_outputs(outputs, self.schema)


def build_held_out_statistics(schema: Schema, parameters: int) -> list[Statistic]:
    """Return the statistics that `evaluate_model` and `compare_with_own_models` query, for a model of that size."""
    model = _FederatedModel(schema, parameters)
    return build_statistics(_NAME, schema, model, outcome=find_outcome(schema), baseline=_OwnModel(schema))


def evaluate_model(schema: Schema, parameters: Tensor) -> Procedure[Validation]:
    """Evaluate the model with these parameters (d,) on the sites' held-out rows, pooled and by site."""
    arguments, outcome = _to_arguments(parameters), find_outcome(schema)
    return evaluate(_NAME, arguments, "held_out", schema=schema, outcome=outcome, threshold=schema.threshold)


def compare_with_own_models(schema: Schema, parameters: Tensor, validation: Validation) -> Procedure[Validation]:
    """Add each site's gain to the result of `evaluate_model`, after the sites have trained alone."""
    return evaluate_gains(_NAME, _to_arguments(parameters), validation, find_outcome(schema))


def _to_arguments(parameters: Tensor) -> Arrays:
    """Wrap model parameters as the arguments of a statistics query, in a float64 array."""
    return {_PARAMETERS: parameters.detach().cpu().double().numpy()}
