"""Redact a site's errors for the server. An error may quote a table cell, so only the site's log has its full text."""

from __future__ import annotations

import re
from collections.abc import Iterable

from quorate.core.errors import DataError, Forbidden, MissingFile, QuorateError, RecipeError
from quorate.core.settings import PrivacySettings
from quorate.privacy.differential.budget import BudgetSpent
from quorate.privacy.secure_aggregation import Refused
from quorate.runs.recipe.recipe import Recipe
from quorate.sites.site.violations import list_task_columns, list_task_files
from quorate.tasks.data_gate import DataRefused

_WITHOUT_DATA = (Forbidden, DataRefused, BudgetSpent, Refused)
"""Errors whose text holds nothing of the site's data."""
_KINDS = (
    (MissingFile, "a file is missing"),
    (DataError, "its data don't fit the recipe"),
    (RecipeError, "a setting of the recipe doesn't fit its data or its installation"),
    (QuorateError, "an error has occurred"),
)


def redact(error: QuorateError, recipe: Recipe | None) -> str:
    """Return an error text without site data.

    The text gives the error's kind, and the recipe's settings, files and columns that the error mentions.
    """
    if isinstance(error, _WITHOUT_DATA):
        return error.problem
    task = {} if recipe is None else recipe.tables["task"]
    settings = [*task, *PrivacySettings.model_fields]
    mentioned = [
        *_find_mentioned([*list_task_files(task), *list_task_columns(task)], r"[`/]{}`", error.problem),
        *_find_mentioned(settings, r"`{0}`|\b{0} = ", f"{error.problem} {error.hint}"),
    ]
    kind = next(text for each, text in _KINDS if isinstance(error, each))
    about = f" ({', '.join(f'`{each}`' for each in dict.fromkeys(mentioned[:3]))})" if mentioned else ""
    return f"{kind}{about}; the site's log has the details"


def _find_mentioned(names: Iterable[str], pattern: str, text: str) -> list[str]:
    """Return the `names` that occur in `text` when inserted into the regular expression `pattern`."""
    return [each for each in names if re.search(pattern.format(re.escape(each)), text)]
