"""Judges the content of an answer to a query: how many people determine its entries."""

from __future__ import annotations

import numpy as np

from quorate.federated.statistics.messages import Reason
from quorate.sites.home.rules import Rules
from quorate.statistics import Contribution
from quorate.statistics.disclosure.answers.cohort_rows import CohortView, OwnColumnView, RanksView, RecordsView
from quorate.statistics.disclosure.answers.data_checks import ProfilesView
from quorate.statistics.disclosure.answers.exits import ExactTimesView, GridCountsView, GridTestsView
from quorate.statistics.disclosure.answers.first_round import FirstRoundView
from quorate.statistics.disclosure.answers.gate import GatedAnswer
from quorate.statistics.disclosure.answers.hazards import ExactHazardsView, GridHazardsView
from quorate.statistics.disclosure.answers.left_out import ExclusionsView
from quorate.statistics.disclosure.answers.model_rows import ModelView
from quorate.statistics.disclosure.answers.predictions import ComparisonView, PredictionsView
from quorate.statistics.disclosure.answers.support import Support
from quorate.statistics.disclosure.screening.queries import ScreeningQuery
from quorate.tasks.people.counting import count_people
from quorate.tasks.people.identities import get_people

VIEWS: set[type] = {
    ScreeningQuery,  # verdicts
    # Screened rows
    FirstRoundView,
    ModelView,
    RecordsView,
    RanksView,
    CohortView,
    OwnColumnView,
    # Times
    GridTestsView,
    GridCountsView,
    GridHazardsView,
    ExactTimesView,
    ExactHazardsView,
    # Grouped values
    PredictionsView,
    ComparisonView,
    ProfilesView,
    ExclusionsView,
}
"""All ways in which statistics may read the rows of a site with rules."""


def find_support(answer: Contribution) -> Support | None:
    """Count the people behind an answer; None unless it was computed from one of `VIEWS`."""
    if not isinstance(answer, GatedAnswer) or answer.view not in VIEWS:
        return None
    with np.errstate(all="ignore"):  # the server chooses the arguments
        return answer.count_support()


def judge_support(support: Support | None, rules: Rules) -> Reason | None:
    """Return the rule that forbids an answer with this support; None if it may leave."""
    if support is None:
        return Reason.UNCHECKED
    if support.has_negative_count:
        return Reason.NEGATIVE_COUNT
    if support.needs_approval and rules.min_cell > 1:
        return Reason.UNAPPROVED
    if support.sums_by_term:
        if support.screened is None:
            return Reason.UNSCREENED
        people = count_people(get_people(support.screened.train))
        if people < rules.min_people:  # a site without rows would count in `min_sites`, and hide nobody
            return Reason.MIN_PEOPLE
        if people < rules.people_per_term * support.terms:
            return Reason.ROWS_PER_TERM
    if any(0 < each < rules.min_cell for each in support.people):
        return Reason.MIN_CELL
    return None
