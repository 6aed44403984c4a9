"""The one refusal that the server hears whenever the reason depends on which people a recipe selects."""

from __future__ import annotations

from quorate.core.errors import DataError, Forbidden, MissingFile, QuorateError, RecipeError
from quorate.sites.home.rules import RuleBroken, Rules
from quorate.sites.home.site import Site, Training
from quorate.tasks.data_gate import DataGate
from quorate.tasks.data_gate.uses import RowsRefused

FIXED_TEXT = (
    "`min_people`, `min_cell`, `people_per_term` or `similar_studies` does not allow the rows that the recipe selects,"
    " or they don't fit it; the site's log has the details, and says what its operator can approve or allow"
)
NEEDS_TRUE_VALUES = (
    "exact results need true values that can expose a person, so they are withheld until this site's operator approves;"
    " a regression can instead exclude extreme and unusually precise values with `rows`, and leave out `medians`"
)


def refuse_selection(details: str) -> RuleBroken:
    """Return the refusal with the fixed text; only the site's own log gets `details`."""
    return RuleBroken(FIXED_TEXT, details)


def conceal(error: QuorateError, gate: DataGate | None) -> QuorateError:
    """Return the fixed refusal in place of an error that may depend on the selected rows; other errors as they are."""
    if isinstance(error, RowsRefused):
        return refuse_selection(str(error.hint))
    is_of_data = isinstance(error, DataError | RecipeError) and not isinstance(error, MissingFile | Forbidden)
    if is_of_data and gate is not None and gate.has_filtered:
        return refuse_selection("; ".join(filter(None, (error.problem, error.hint))))
    return error


def appears_to_wait(site: Site, rules: Rules | None, training: Training) -> bool:
    """Return whether the server hears that a person has to decide on a run.

    The data can decide whether a run is held or refused: a filter that matches one person may pass `min_people`, and be
    too similar to an earlier study. So both appear to wait, until the operator approves or refuses. Only where no
    similar study could be held is the refusal reported at once.

    Args:
        rules: The site's rules; None while their file is invalid.
    """
    if training.state == "asked" or (training.is_waiting and training.why == NEEDS_TRUE_VALUES):
        return True
    if (training.state, training.decided_by, training.why) != ("refused", "rules", FIXED_TEXT):
        return False
    if rules is not None and rules.similar_studies == "allow":
        return False
    checked = max(training.decided, training.ended)
    return any(each.id != training.id and each.offered <= checked for each in site.trainings())
