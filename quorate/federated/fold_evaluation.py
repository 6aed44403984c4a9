"""Out-of-fold evaluation: each training row is predicted by the model that has not seen it."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from quorate.core.settings import StudySettings
from quorate.federated.folds import FoldDesign, FoldRows, list_designs
from quorate.federated.held_out import convert_outputs, find_outcome
from quorate.federated.statistics.records import compute_outputs
from quorate.statistics import Arrays, Procedure, Shapes, Site, Statistic
from quorate.statistics.evaluation import build_statistics, evaluate
from quorate.statistics.results import Validation
from quorate.tasks.records import Floats, Records, Schema
from quorate.training.training import Training

_PARAMETERS = "parameters"


@dataclass(frozen=True)
class OutOfFoldPredictor:
    """Predicts each training row of a site by the model that has not seen it.

    Args:
        models: The number of models: one per fold, or one per site.
    """

    rows: FoldRows
    design: FoldDesign
    models: int

    @property
    def argument_shapes(self) -> Shapes:
        """The shape of the models' parameters."""
        return {_PARAMETERS: (self.models, self.rows.training.layout.numel)}

    def predict(self, site: Site, arguments: Arrays) -> tuple[Records, Floats]:
        """Return a site's training rows, and their predictions; see `quorate.statistics.evaluation.Predictor`."""
        rows, training, records = self.rows, self.rows.training, site.train
        if rows.schema.has_groups:
            # A simulation may deal a person's rows out to several sites. Intervals need them at one.
            records = rows.records.select(np.isin(rows.records.position[rows.first_rows], site.train.position))
        positions = torch.tensor(records.position)
        is_by_fold = self.design == "cross_validation"
        models = rows.assigned[positions] if is_by_fold else torch.full_like(positions, site.number)
        parts = []
        for model in models.unique().tolist() or [0]:
            parameters = torch.tensor(arguments[_PARAMETERS][model]).to(training.initial())
            parts.append(compute_outputs(training, parameters, training.task.train, positions[models == model]))
        outputs = np.concatenate(parts)[models.argsort(stable=True).argsort().numpy()]
        return records, convert_outputs(outputs, rows.schema)


def build_fold_statistics(training: Training, schema: Schema, study: StudySettings, sites: int) -> list[Statistic]:
    """Return the statistics that `evaluate_folds` asks for."""
    rows, outcome = FoldRows(training, schema, study.folds), find_outcome(schema)
    return [
        statistic
        for design, count in list_designs(study, sites).items()
        for statistic in build_statistics(design, schema, OutOfFoldPredictor(rows, design, count), outcome=outcome)
    ]


def evaluate_folds(schema: Schema, design: FoldDesign, parameters: Tensor) -> Procedure[Validation]:
    """Evaluate the fold models with these parameters (models, d), each on the rows that it has not seen."""
    return evaluate(
        design,
        {_PARAMETERS: parameters.double().numpy()},
        design,
        schema=schema,
        outcome=find_outcome(schema),
        threshold=schema.threshold,
        folds=len(parameters) if design == "cross_validation" else None,
    )
