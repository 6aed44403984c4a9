"""What a site computes for a regression: moments in the first round, and derivatives in each further one."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
from scipy.special import gammaln, xlogy

from quorate.statistics import Arrays, Contribution, Shapes
from quorate.statistics.disclosure.answers.first_round import FirstRound, FirstRoundView
from quorate.statistics.disclosure.answers.gate import GatedStatistic
from quorate.statistics.disclosure.answers.model_rows import ModelRows, ModelView
from quorate.statistics.inputs.design import Design
from quorate.statistics.inputs.models import Models
from quorate.statistics.regression.likelihoods import Derivatives, differentiate_cox, differentiate_glm
from quorate.tasks.people.counting import Mask
from quorate.tasks.records import Floats

COUNTS = ("rows", "test_rows", "people", "negative_times", "zero_times", "negative_counts", "fractions")
"""The entries of the moments' `counts`; `rows` includes the incomplete ones."""


def count_triangle(width: int) -> int:
    """Return the number of entries in a triangle of a square matrix."""
    return width * (width + 1) // 2


def pack(matrix: Floats) -> Floats:
    """Return the upper triangle of a symmetric matrix."""
    return matrix[np.triu_indices(len(matrix))]


def unpack(triangle: Floats, width: int) -> Floats:
    """Rebuild the symmetric matrix (width, width) from its packed upper triangle."""
    matrix, (rows, columns) = np.empty((width, width)), np.triu_indices(width)
    matrix[rows, columns] = matrix[columns, rows] = triangle
    return matrix


@dataclass(frozen=True)
class _PerModelStatistic:
    """A statistic with a part for each model."""

    design: Design
    models: Models

    @property
    def separates_sites(self) -> bool:
        """Whether a site's part follows from the sums."""
        return self.design.separates_sites(self.models)


@dataclass(frozen=True)
class Moments(_PerModelStatistic, GatedStatistic[FirstRound]):
    """The sums from which the server finds redundant terms and the first coefficients.

    `products` are those of the design matrix with the outcome as its last column. `start` is the same with the weights
    and the working response of the first step in Poisson regression, and centered within the site in Cox regression.
    """

    name: ClassVar[str] = "regression.moments"
    description: ClassVar[str] = (
        "sums of the products of predictors and outcome, numbers of missing values, and whether the site has a complete"
        " row"
    )
    max_queries: ClassVar[int] = 1

    @property
    def argument_shapes(self) -> Shapes:
        """Return no shapes, since this query takes no arguments from the server."""
        return {}

    @property
    def summed_shapes(self) -> Shapes:
        """Return the shapes of the arrays that are summed over sites: cross-products, missing values, counts."""
        products = (len(self.models), count_triangle(self.design.width + 1))
        shapes = {"products": products, "missing": (len(self.design.schema.predictors) + 1,), "counts": (len(COUNTS),)}
        if self.design.family == "poisson":
            return {**shapes, "start": products, "saturated": (1,)}
        return {**shapes, "start": products} if self.design.family == "cox" else shapes

    @property
    def own_shapes(self) -> Shapes:
        """Return the shape of the flag `has_rows`, which each site reports separately."""
        return {"has_rows": (1,)}

    @property
    def _view(self) -> FirstRoundView:
        return FirstRoundView(self.design, self.models)

    def _summarize(self, data: FirstRound, arguments: Arrays) -> Contribution:
        """Compute a site's Gram matrix for each model, its counts, and the sums for the first coefficients."""
        rows = data.rows
        models = range(len(self.models))
        summed = {
            "products": np.stack([pack(_gram_matrix(data.select_columns(each))) for each in models]),
            "missing": data.missing,
            "counts": np.array([data.counts[name] for name in COUNTS], dtype=np.float64),
        }
        if self.design.family == "poisson":
            y = np.maximum(rows.y, 0.0)
            mean = y + 0.1  # as in R's `glm`
            response = np.log(mean) - data.offset + (y - mean) / mean
            columns = np.column_stack([rows.x, response]) * np.sqrt(mean)[:, None]
            summed["start"] = np.stack([pack(_gram_matrix(columns[rows.selections[each]])) for each in data.first_rows])
            summed["saturated"] = np.array([(xlogy(y, y) - y - gammaln(y + 1)).sum()])
        elif self.design.family == "cox":
            summed["start"] = np.stack([pack(_gram_matrix(data.center_columns(each))) for each in models])
        return Contribution(summed, {"has_rows": np.array([float(len(rows.y) > 0)])}, data.people)


@dataclass(frozen=True)
class NewtonSums(_PerModelStatistic, GatedStatistic[ModelRows]):
    """The objective, gradient and information matrix of each model that `is_wanted`, at its `coefficients`.

    If rows have groups, `scores` are the products of the groups' gradients in the first model.
    """

    name: ClassVar[str] = "regression.derivatives"
    description: ClassVar[str] = "the regression's log-likelihood, with its gradient and Hessian"

    @property
    def max_queries(self) -> int:
        """Return how often a site may be asked for these sums: once in each round after the first."""
        return self.design.settings.max_rounds - 1

    @property
    def argument_shapes(self) -> Shapes:
        """Return the shapes of the server's arguments: each model's coefficients and its `is_wanted` flag."""
        return {"coefficients": (len(self.models), self.design.width), "is_wanted": (len(self.models),)}

    @property
    def summed_shapes(self) -> Shapes:
        """Return the shapes of the arrays summed over sites, such as objective, gradient and information."""
        count, width = len(self.models), self.design.width
        return {
            "objective": (count,),
            "gradient": (count, width),
            "information": (count, count_triangle(width)),
            **({"scores": (count_triangle(width),)} if self.design.schema.has_groups else {}),
            **({"pearson": (1,)} if self.design.family == "poisson" else {}),
        }

    @property
    def own_shapes(self) -> Shapes:
        """Return no shapes, since a site reports nothing outside the sum over sites."""
        return {}

    @property
    def _view(self) -> ModelView:
        return ModelView(self.design, self.models)

    def _summarize(self, data: ModelRows, arguments: Arrays) -> Contribution:
        """Compute a site's log-likelihood, gradient and information matrix for each wanted model."""
        summed = {name: np.zeros(shape) for name, shape in self.summed_shapes.items()}
        for model in data.etas:
            with_scores = model == 0 and "scores" in summed
            found = differentiate_rows(self.design, data, data.selections[model], data.etas[model], with_scores)
            summed["objective"][model] = found.objective
            summed["gradient"][model] = found.gradient
            summed["information"][model] = pack(found.information)
            if found.scores is not None:
                groups, group = np.unique(data.records.person, return_inverse=True)
                by_group = np.zeros((len(groups), self.design.width))
                np.add.at(by_group, group, found.scores)
                summed["scores"] = pack(_gram_matrix(by_group))
            if model == 0 and "pearson" in summed:
                summed["pearson"][0] = found.pearson
        return Contribution(summed, {}, data.people)


def differentiate_rows(
    design: Design, data: ModelRows, rows: Mask, eta: Floats, with_scores: bool = False
) -> Derivatives:
    """Return the log-likelihood of some rows, and its derivatives, given the linear predictor of these rows."""
    x = data.x if rows.all() else data.x[rows]
    y = data.y[rows]
    if design.family == "cox":
        time = data.records.time[rows]
        return differentiate_cox(x, y, time, eta, design.settings.ties, with_scores, data.records.entry[rows])
    if design.family == "poisson":
        y = np.maximum(y, 0.0)
    return differentiate_glm(design.family, x, y, eta, with_scores, data.least_mean)


def _gram_matrix(columns: Floats) -> Floats:
    return columns.T @ columns
