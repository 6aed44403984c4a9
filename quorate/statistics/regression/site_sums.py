"""What a site computes for a regression: moments in the first round, and derivatives in each further one."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray
from scipy.special import gammaln, xlogy

from quorate._disclosure.answers.support import Support, get_people, round_down
from quorate._disclosure.people.leverage import ISOLATED
from quorate.statistics import Arrays, Contribution, Shapes, Site
from quorate.statistics.regression.design import Design
from quorate.statistics.regression.likelihoods import Derivatives, differentiate_cox, differentiate_glm
from quorate.statistics.regression.models import Models
from quorate.tasks.records import Floats, Integers, Records

MAX_COEFFICIENT = 1e12
"""The limit of a coefficient in a query, so that answers are finite."""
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
        """Whether a site's part follows from the sums: by its own term, or by the model that lacks it."""
        return self.design.settings.site_effects or self.models.left_out_sites > 0

    def _select_model_rows(self, site: Site) -> tuple[Records, list[NDArray[np.bool_]], int]:
        """Return a site's complete rows, each model's mask of them, and the number of people in the smallest fold."""
        records = self.design.select_complete(site.train)
        fold = self.models.assign_folds(site, records, self.design.schema)
        people = min((len(np.unique(records.person[fold == each])) for each in np.unique(fold)), default=0)
        return records, self.models.select_rows(site.number, fold), people

    def _scale_outcome(self, records: Records) -> Floats:
        """Return the records' outcomes, centered and scaled as the design specifies."""
        outcome = self.design.read_outcome(records)
        if self.design.family == "linear":
            outcome = outcome - self.design.read_offset(records)
        return (outcome - self.design.target_center) / self.design.target_scale


@dataclass(frozen=True)
class Moments(_PerModelStatistic):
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

    def compute(self, site: Site, arguments: Arrays) -> Contribution:
        """Compute a site's Gram matrix for each model, its counts, and the sums for the first coefficients."""
        design, (records, selections, people) = self.design, self._select_model_rows(site)
        y, time = self._scale_outcome(records), site.train.time
        columns = np.column_stack([design.build_matrix(records, site.number), y])
        is_poisson, counts = design.family == "poisson", (len(site.train), len(site.test), records.count_people())
        wrong = (time < 0, time == 0, (y < 0) & is_poisson, (y != np.round(y)) & is_poisson)
        summed = {
            "products": np.stack([pack(_gram_matrix(columns[rows])) for rows in selections]),
            "missing": design.find_missing(site.train).sum(axis=0).astype(np.float64),
            "counts": np.array([*counts, *map(np.sum, wrong)], dtype=np.float64),
        }
        if is_poisson:
            y = np.maximum(y, 0.0)
            mean = y + 0.1  # as in R's `glm`
            columns[:, -1] = np.log(mean) - design.read_offset(records) + (y - mean) / mean
            columns *= np.sqrt(mean)[:, None]
            summed["start"] = np.stack([pack(_gram_matrix(columns[rows])) for rows in selections])
            summed["saturated"] = np.array([(xlogy(y, y) - y - gammaln(y + 1)).sum()])
        elif design.family == "cox":
            summed["start"] = np.stack([pack(_gram_matrix(_center(columns[rows]))) for rows in selections])
        if site.disclosure.has_rules and len(records):
            summed |= self._blur_unneeded(site, records, columns, selections, summed)
        own = {"has_rows": np.array([float(len(records) > 0)])}
        return Contribution(summed, own, people or site.train.count_people())

    def find_support(self, site: Site, arguments: Arrays) -> Support:
        """Return that the answer has exact sums for each term and pair of terms."""
        return Support(sums_by_term=True)

    def _blur_unneeded(
        self, site: Site, records: Records, columns: Floats, selections: list[NDArray[np.bool_]], exact: Arrays
    ) -> dict[str, Floats]:
        """Return inexact versions of the sums that no screening covers, and on which the estimates don't depend."""
        limits = site.disclosure
        counts = dict(zip(COUNTS, exact["counts"].astype(np.int64).tolist(), strict=True))
        counts["rows"] = len(records) + round_down(len(site.train) - len(records), limits)
        counts["test_rows"] = min(len(site.test), 1)
        for name in ("zero_times", "fractions"):
            counts[name] = round_down(counts[name], limits)
        if self.design.family == "poisson":
            table = records if site.read_unfiltered is None else site.read_unfiltered()
            counts["negative_counts"] = int((self.design.read_outcome(table) < 0).any())
        blurred = {
            "counts": np.array(list(counts.values()), dtype=np.float64),
            "missing": np.array([round_down(int(each), limits) for each in exact["missing"]], dtype=np.float64),
        }
        if self.design.family == "poisson":  # a fold's weights would give the count of its one person with a pair
            blurred["start"] = exact["start"].copy()
            blurred["start"][self.models.of_folds] = exact["start"][0]
        if self.design.family == "cox":
            # Exact sums would give those of the censored rows, and with the centered ones the site's own means.
            seed = hashlib.sha256(columns.tobytes() + records.time.tobytes()).digest()
            weights = np.random.default_rng(list(seed)).uniform(0.5, 1.5, len(records))
            matrices = [_spread_outcome(columns[rows], weights[rows]) for rows in selections]
            blurred["products"] = np.stack([pack(_gram_matrix(each)) for each in matrices])
            weighted = [_center(each) * weights[rows, None] for each, rows in zip(matrices, selections, strict=True)]
            blurred["start"] = np.stack([pack(_gram_matrix(each)) for each in weighted])
        return blurred


@dataclass(frozen=True)
class NewtonSums(_PerModelStatistic):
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

    def compute(self, site: Site, arguments: Arrays) -> Contribution:
        """Compute a site's log-likelihood, gradient and information matrix for each wanted model."""
        records, selections, people = self._select_model_rows(site)
        x, summed = self.design.build_matrix(records, site.number), self._build_zeros()
        coefficients = limit_coefficients(arguments["coefficients"])
        for model, rows in enumerate(selections):
            if not (arguments["is_wanted"][model] > 0 and rows.any()):
                continue
            own = (x, records) if rows.all() else (x[rows], records.select(rows))
            found = self._differentiate(*own, coefficients[model], model == 0 and "scores" in summed)
            summed["objective"][model], summed["gradient"][model] = found.objective, found.gradient
            summed["information"][model] = pack(found.information)
            if found.scores is not None:
                groups, group = np.unique(records.person, return_inverse=True)
                by_group = np.zeros((len(groups), x.shape[1]))
                np.add.at(by_group, group, found.scores)
                summed["scores"] = pack(_gram_matrix(by_group))
            if model == 0 and "pearson" in summed:
                summed["pearson"][0] = found.pearson
        return Contribution(summed, {}, people)

    def find_support(self, site: Site, arguments: Arrays) -> Support:
        """Count the people who carry each model's Hessian; extreme coefficients leave its weights to a few."""
        design = self.design
        if design.family == "linear" or site.disclosure.max_leverage >= 1:
            return Support(sums_by_term=True)
        records, selections, _ = self._select_model_rows(site)
        x = design.build_matrix(records, site.number)
        etas = limit_coefficients(arguments["coefficients"]) @ x.T + design.read_offset(records)
        log_weights = -np.logaddexp(0, etas) - np.logaddexp(0, -etas) if design.family == "logistic" else etas
        people = [
            _count_carriers(log_weights[model, rows], get_people(records)[rows])
            for model, rows in enumerate(selections)
            if arguments["is_wanted"][model] > 0 and rows.any()
        ]
        return Support(people, sums_by_term=True)

    def _build_zeros(self) -> dict[str, Floats]:
        """Return an array of zeros for each entry of `summed_shapes`."""
        return {name: np.zeros(shape) for name, shape in self.summed_shapes.items()}

    def _differentiate(self, x: Floats, records: Records, coefficients: Floats, with_scores: bool) -> Derivatives:
        """Return the Cox or GLM log-likelihood of the rows and its derivatives at the given coefficients."""
        design, y = self.design, self._scale_outcome(records)
        eta = x @ coefficients
        if design.family != "linear":  # whose offset is taken from the outcome
            eta += design.read_offset(records)
        if design.family == "cox":
            return differentiate_cox(x, y, records.time, eta, design.settings.ties, with_scores, records.entry)
        y = np.maximum(y, 0.0) if design.family == "poisson" else y
        return differentiate_glm(design.family, x, y, eta, with_scores)


def limit_coefficients(coefficients: Floats) -> Floats:
    """Replace NaN in a query's coefficients with 0, and clip them to `MAX_COEFFICIENT`."""
    return np.clip(np.nan_to_num(coefficients), -MAX_COEFFICIENT, MAX_COEFFICIENT)


def _count_carriers(log_weights: Floats, people: Integers) -> int:
    """Return the smallest number of people who have nearly all of some rows' weight (n,)."""
    person = np.unique(people, return_inverse=True)[1]
    descending = np.sort(np.bincount(person, np.exp(log_weights - log_weights.max())))[::-1]
    return int((np.cumsum(descending) < ISOLATED * descending.sum()).sum()) + 1


def _spread_outcome(columns: Floats, weights: Floats) -> Floats:
    """Return the columns with the total of the last one divided among the rows by their weights (n,)."""
    if not len(columns):
        return columns
    return np.column_stack([columns[:, :-1], weights * columns[:, -1].sum() / weights.sum()])


def _gram_matrix(columns: Floats) -> Floats:
    return columns.T @ columns


def _center(columns: Floats) -> Floats:
    """Subtract each column's mean; return an array without rows unchanged."""
    return columns - columns.mean(axis=0) if len(columns) else columns
