"""The statistics of a model that sites have loaded, and never change.

Queries carry no parameters, so a server can't have any other model scored than the one that a site has approved.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from quorate.statistics import Arrays, Shapes, Site, Statistic
from quorate.tasks.records import Floats, Records, Schema
from quorate.training.training import Training

if TYPE_CHECKING:
    from quorate.statistics.evaluation import Outcome

NAME = "external"
SPLITS = {"all": "all their rows", "train": "their training data", "test": "their test data"}
"""The rows that sites score, by the program's `split`."""


def find_scored_split(program: Mapping[str, Any] | None) -> str | None:
    """Return the split that a program with these settings scores; None unless it only evaluates a model."""
    if program is None or "optimizer" in program:
        return None
    return program.get("split")


@dataclass(frozen=True)
class _FixedModel:
    """Predicts a site's scored rows by the task's initial parameters."""

    training: Training
    schema: Schema

    @property
    def argument_shapes(self) -> Shapes:
        return {}

    def predict(self, site: Site, arguments: Arrays) -> tuple[Records, Floats]:
        from quorate.federated.fixed_regression import predict_complete_rows
        from quorate.federated.held_out import convert_outputs

        assert site.predict is not None
        parameters = self.training.initial().cpu().double().numpy()
        if self.schema._scored_family:
            return predict_complete_rows(site, self.schema, parameters)
        return site.test, convert_outputs(site.predict(parameters, site.test), self.schema)


def find_scored_outcome(schema: Schema) -> tuple[Schema, Outcome]:
    """Return the schema of the scored rows, whose target a formula may have transformed, and the kind of target."""
    from quorate.federated.fixed_regression import build_scheme  # imports SciPy, which takes time
    from quorate.federated.held_out import find_outcome
    from quorate.statistics.evaluation import infer_outcome

    if schema._scored_family is None:
        return schema, find_outcome(schema)
    scored = build_scheme(schema).schema
    return scored, infer_outcome(scored)


def build_fixed_statistics(training: Training, schema: Schema) -> list[Statistic]:
    """Return the statistics of the evaluation called `NAME`."""
    from quorate.statistics.evaluation import build_statistics

    scored, outcome = find_scored_outcome(schema)
    return build_statistics(NAME, scored, _FixedModel(training, schema), outcome=outcome)
