"""Chooses the coefficients that are not published, because they would give back what the cohort's table withholds."""

from __future__ import annotations

from quorate.statistics import Disclosure
from quorate.statistics.regression.problem import Problem, count_levels


def list_withheld_terms(problem: Problem, min_cell: int) -> list[int]:
    """Return the intercept and all site effects if a site is small, or has few rows with one outcome; otherwise none.

    Sites can't be merged like categories. The effect of a single site would follow from the others and the total.
    """
    design = problem.design
    if not design.settings.site_effects or min_cell < 2:
        return []
    sites = design.factors[0]
    for rows, total in count_levels(problem.products, sites).values():
        counts = []
        if design.schema.event is not None:
            counts = [round(total), rows - round(total)]
        elif design.family == "poisson":
            counts = [round(total)]
        if rows < max(min_cell, Disclosure.min_people) or any(0 < each < min_cell for each in counts):
            return [0, *sites.columns.values()]
    return []
