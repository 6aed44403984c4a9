"""The view of a regression: its complete rows, of which exact sums leave only after a screening.

The screening counts people without weights. The weights of a sum depend on the query, so they are counted here.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

import numpy as np

from quorate.statistics import Arrays, Disclosure, Site
from quorate.statistics.disclosure.answers.cells import mark_cells
from quorate.statistics.disclosure.answers.support import Support, find_group_size
from quorate.statistics.inputs.design import Design
from quorate.statistics.inputs.models import Models
from quorate.statistics.inputs.recoding import RecodedSite
from quorate.tasks.people.counting import Mask, count_carriers, count_people, count_people_in, find_range
from quorate.tasks.people.identities import get_people
from quorate.tasks.people.leverage import ISOLATED
from quorate.tasks.records import Floats, Integers, Records

MAX_COEFFICIENT = 1e12
"""The limit of a coefficient in a query, so that answers are finite."""
_FAR = 1e6  # a center of this relative size still leaves ten digits of a value


@dataclass(frozen=True)
class ModelRows:
    """The complete training rows of a site.

    Args:
        x: The design matrix (n, width).
        y: The outcome (n,), scaled as the design says; in linear regression, without the offset.
        selections: The rows (n,) of each model.
        etas: The linear predictor of these rows, for each model that the query asks about.
        people: `Contribution.people`.
        least_mean: The smallest expected count by which a squared residual may be divided.
    """

    records: Records
    x: Floats
    y: Floats
    selections: list[Mask]
    etas: dict[int, Floats]
    people: int
    least_mean: float


@dataclass(frozen=True)
class ModelView:
    """Hands out `ModelRows` at the query's `coefficients`, if it has some.

    Args:
        weighs_by_time: Whether events are weighted by their times, and by the squares of these.
    """

    design: Design
    models: Models = field(default_factory=Models)
    weighs_by_time: bool = False

    def read(self, site: Site, arguments: Arrays) -> ModelRows:
        design = self.design
        records = design.select_complete(site.train)
        fold = self.models.assign_folds(site, records, design.schema)
        people = min((len(np.unique(records.person[fold == each])) for each in np.unique(fold)), default=0)
        selections = self.models.select_rows(site.number, fold)

        x = design.build_matrix(records, site.number)
        y = design.read_outcome(records)
        offset = design.read_offset(records)
        if design.family == "linear":
            y = (y - offset - design.target_center) / design.target_scale
            offset = np.zeros(len(records))

        etas = {}
        for model, coefficients in _list_wanted(arguments):
            rows = selections[model]
            if rows.any():
                selected = x if rows.all() else x[rows]
                etas[model] = selected @ coefficients + offset[rows]
        least_mean = 0.0
        has_true_values = isinstance(site, RecodedSite) and site.recoding.has_true_values
        if design.family == "poisson" and 0 in etas and not has_true_values:
            least_mean = _find_least_mean(etas[0], get_people(records), site.disclosure)
        return ModelRows(records, x, y, selections, etas, people, least_mean)

    def count_support(self, site: Site, data: ModelRows) -> Support:
        limits = site.disclosure
        if self.design.family == "poisson" and _has_negative_count(self.design, site):
            return Support(sums_by_term=True, has_negative_count=True)
        if limits.max_leverage >= 1:
            return Support(sums_by_term=True)
        people = get_people(data.records)
        counts = [1] if _has_far_center(self.design, data.records, site.number) else []
        if self.design.family != "linear":
            for model, eta in data.etas.items():
                counts += self._count_in_hessian(data.records.select(data.selections[model]), eta, limits)
        if self.design.schema.has_groups and data.etas:
            # Robust errors sum the square of each group's residuals, which grows with the square of its rows.
            _, group, rows = np.unique(data.records.person, return_inverse=True, return_counts=True)
            counts += _find_dominant(people, rows[group].astype(np.float64), limits)
        if self.weighs_by_time:
            is_event = data.y > 0
            counts += _find_dominant(people[is_event], np.square(data.records.time[is_event]), limits)
        return Support(counts, sums_by_term=True)

    def _count_in_hessian(self, records: Records, eta: Floats, limits: Disclosure) -> Iterator[int]:
        """Count the people who carry a Hessian. Extreme coefficients or offsets leave its weights to a few."""
        log_weights = eta
        if self.design.family == "logistic":
            log_weights = -np.logaddexp(0, eta) - np.logaddexp(0, -eta)
        people = get_people(records)
        share = max(ISOLATED, limits.max_leverage)

        def count(rows: Mask) -> int:
            return count_carriers(people[rows], np.exp(log_weights[rows] - log_weights[rows].max()), share)

        yield count(np.ones(len(records), dtype=bool))
        if np.ptp(log_weights) < -math.log(1 - share):  # no row is negligible beside another one
            return
        # Each category has entries of its own. Other sites hide one that is small here.
        cells = mark_cells(self.design.schema, records, records, records)
        for cell in cells.T[count_people_in(people, cells) >= limits.min_cell]:
            if count(cell) == 1:
                yield 1


def limit_coefficients(coefficients: Floats) -> Floats:
    """Replace NaN in a query's coefficients with 0, and clip them to `MAX_COEFFICIENT`."""
    return np.clip(np.nan_to_num(coefficients), -MAX_COEFFICIENT, MAX_COEFFICIENT)


def _has_negative_count(design: Design, site: Site) -> bool:
    """Return whether the whole table has a negative count, whichever rows the study selects.

    No sum may leave then: some take such a count as 0 and others don't, so their difference would be that row.
    """
    tables = [site.train, site.test]
    if site.read_unfiltered is not None:
        tables.append(site.read_unfiltered())
    return any((design.read_outcome(each) < 0).any() for each in tables)


def _has_far_center(design: Design, records: Records, site: int) -> bool:
    """Return whether subtracting one of the server's centers rounds a term to steps, which no screening has counted."""
    centers = np.abs([term.center for term in design.terms])
    if centers.max() < _FAR or not len(records):
        return False
    unscaled = replace(design, terms=tuple(term._replace(center=0.0, scale=1.0) for term in design.terms))
    sizes = np.abs(unscaled.build_matrix(records, site)).mean(axis=0)
    is_used = sizes > 0
    # Only the power of ten decides, so that refusals don't give the size.
    return bool((centers[is_used] > _FAR * 10 ** np.ceil(np.log10(sizes[is_used]))).any())


def _list_wanted(arguments: Arrays) -> Iterator[tuple[int, Floats]]:
    """Yield the index and the coefficients (width,) of each model that a query asks about."""
    if "coefficients" not in arguments:
        return
    for model, coefficients in enumerate(np.atleast_2d(arguments["coefficients"])):
        if "is_wanted" not in arguments or arguments["is_wanted"][model] > 0:
            yield model, limit_coefficients(coefficients)


def _find_dominant(people: Integers, weights: Floats, limits: Disclosure) -> list[int]:
    """Return [1] if one of many people has more of the weights (n,) than `max_leverage` allows; otherwise []."""
    if count_people(people) >= limits.min_cell and count_carriers(people, weights, limits.max_leverage) == 1:
        return [1]
    return []


def _find_least_mean(eta: Floats, people: Integers, limits: Disclosure) -> float:
    """Return an expected count that a group of people reaches, or whose inverse is lost among the other residuals.

    One event of a person with a tiny exposure would be most of Pearson's statistic. A refusal would show it as well.
    """
    size = find_group_size(limits)
    if size == 1:
        return 0.0
    lowest, _ = find_range(eta, people, size)
    return math.exp(min(lowest, -math.log(len(eta)) / 2))
