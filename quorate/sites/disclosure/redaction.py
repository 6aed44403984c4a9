"""Redact a site's errors for the server. An error may quote a table cell, so only the site's log has its full text."""

from __future__ import annotations

import re
from collections.abc import Iterable

from quorate.core.errors import QuorateError
from quorate.core.settings import PrivacySettings
from quorate.privacy.public_errors import describe_publicly
from quorate.runs.recipe.recipe import Recipe
from quorate.sites.disclosure.violations import list_task_columns, list_task_files


def redact(error: QuorateError, recipe: Recipe | None) -> str:
    """Return an error text without site data.

    A private error is reduced to its kind, and to the recipe's settings, files and columns that it mentions.
    """
    task = {} if recipe is None else recipe.tables["task"]
    settings = [*task, *PrivacySettings.model_fields]
    mentioned = [
        *_find_mentioned([*list_task_files(task), *list_task_columns(task)], r"[`/]{}`", error.problem),
        *_find_mentioned(settings, r"`{0}`|\b{0} = ", f"{error.problem} {error.hint}"),
    ]
    about = ", ".join(f"`{each}`" for each in dict.fromkeys(mentioned[:3]))
    return describe_publicly(error, "site", about)


def _find_mentioned(names: Iterable[str], pattern: str, text: str) -> list[str]:
    """Return the `names` that occur in `text` when inserted into the regular expression `pattern`."""
    return [each for each in names if re.search(pattern.format(re.escape(each)), text)]
