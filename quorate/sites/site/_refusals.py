"""The one refusal that the server hears whenever the reason depends on which people a recipe selects."""

from __future__ import annotations

from quorate.sites.site.rules import RuleBroken

FIXED_TEXT = (
    "`min_people`, `min_cell` or `people_per_term` does not allow the rows that the recipe selects, or they don't fit"
    " it; the site's log has the details, and says what its operator can allow"
)


def refuse_selection(details: str) -> RuleBroken:
    """Return the refusal with the fixed text; only the site's own log gets `details`."""
    return RuleBroken(FIXED_TEXT, details)
