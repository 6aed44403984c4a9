"""A client's check that the `features` which its server has settled stay within the client's own recipe."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from quorate.core.errors import Forbidden
from quorate.tasks.readers.tables import normalize_name


def require_requested_columns(task: Mapping[str, Any], target: str, features: object) -> None:
    """Refuse features with another target, or with an input that the recipe does not name as a predictor.

    Args:
        task: The [task] of the client's recipe; without `predictors`, it names all columns that have no other role.

    Raises:
        Forbidden: With a text that depends on the recipe and the features alone.
    """
    hint = "ask the server's operator for a recipe that names the columns"
    if not isinstance(features, list) or not features or not all(isinstance(each, dict) for each in features):
        raise Forbidden("the server has settled `features` that are not a list of columns", hint)
    names = [str(each.get("name")) for each in features]
    if normalize_name(names[-1]) != normalize_name(target):
        raise Forbidden(f"the server has settled the target {names[-1]!r}, but the recipe's is {target!r}", hint)
    predictors = {normalize_name(name) for name in task.get("predictors") or names}
    predictors -= {normalize_name(task[role]) for role in ("owner", "group", "time") if task.get(role)}
    for name in names[:-1]:
        if normalize_name(name) not in predictors or name == names[-1]:
            raise Forbidden(f"the server has settled the input {name!r}, which is no predictor of the recipe", hint)
