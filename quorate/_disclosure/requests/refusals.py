"""The one refusal that the server hears whenever the reason depends on which people a recipe selects."""

from __future__ import annotations

from quorate.core.errors import DataError, Forbidden, MissingFile, QuorateError, RecipeError
from quorate.sites.site.rules import RuleBroken
from quorate.tasks.data_gate import DataGate
from quorate.tasks.data_gate._uses import RowsRefused

FIXED_TEXT = (
    "`min_people`, `min_cell`, `people_per_term` or `similar_studies` does not allow the rows that the recipe selects,"
    " or they don't fit it; the site's log has the details, and says what its operator can approve or allow"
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
