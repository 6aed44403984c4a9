"""The protection that a recipe gets without asking once its clients are real, and keep their own data.

A simulation, and a federation whose processes divide one data set, have all data in one place. They run a recipe as it
is written.
"""

from __future__ import annotations

from dataclasses import replace
from importlib.util import find_spec
from typing import Any

from quorate.core.errors import RecipeError
from quorate.runs.recipe.recipe import Recipe, check, find_request_by_site

_LEAST_CLIENTS = 3  # of two, each can subtract its own update from the sum
_USUAL_HOLDERS = 5


def with_private_defaults(recipe: Recipe, present: int | None = None) -> Recipe:
    """Return the recipe with `secure_aggregation` and `results_by_client` decided, unless it sets them itself.

    Args:
        present: The number of clients with which the run may begin; None: as many as complete a round.

    Raises:
        RecipeError: If the recipe needs single updates, and does not say that the server may read them.
    """
    if not recipe._has_private_data:
        return recipe
    written = recipe.privacy
    if not written._decides_masks and recipe.workers >= _LEAST_CLIENTS:
        recipe = _add_masks(recipe, present)
    if recipe.privacy._hides_data and written.results_by_client is None and not find_request_by_site(recipe):
        recipe = _change_privacy(recipe, results_by_client=False)
    return replace(recipe, _written_privacy=written)


def predict_private_defaults(recipe: Recipe) -> tuple[Recipe, str]:
    """Return the recipe as real clients would run it, and a line on the added masks or on why it is refused."""
    if find_spec("cryptography") is None:  # then this machine can only simulate
        return recipe, ""
    try:
        real = with_private_defaults(recipe)
    except RecipeError as error:
        return recipe, f"refused: {error.problem}; {error.hint}"
    if real.privacy.secure_aggregation != recipe.privacy.secure_aggregation:
        return real, "masks are on by default; `quorate run` simulates without them"
    return real, ""


def with_stored_privacy(recipe: Recipe, stored: Recipe) -> Recipe:
    """Return the recipe with the two settings as a stored run has them, unless it sets them itself."""
    kept: dict[str, Any] = {}
    if not recipe.privacy._decides_masks:
        kept["secure_aggregation"] = stored.privacy.secure_aggregation
    if recipe.privacy.results_by_client is None:
        kept["results_by_client"] = stored.privacy.results_by_client
    return replace(recipe, privacy=recipe.privacy.model_copy(update=kept))


def _add_masks(recipe: Recipe, present: int | None) -> Recipe:
    """Turn on secure aggregation, with no more key holders than are sure to connect."""
    program = recipe.program.keywords
    present = max(_LEAST_CLIENTS, present or program.get("cohort") or program.get("buffer") or recipe.workers)
    protocol: bool | dict[str, Any] = True
    if present < min(_USUAL_HOLDERS, recipe.workers):
        protocol = {"name": "key_holders", "holders": present}
    try:
        return _change_privacy(recipe, secure_aggregation=protocol)
    except RecipeError as error:
        unmasked = "write `secure_aggregation = false` in [privacy], with which the server reads each client's update"
        raise RecipeError(
            f"a federation of {_LEAST_CLIENTS} or more clients masks their updates by default, but this recipe needs"
            f" single ones: {error.problem}",
            f"{unmasked}; or, with `secure_aggregation = true`: {error.hint}" if error.hint else unmasked,
        ) from error


def _change_privacy(recipe: Recipe, **settings: object) -> Recipe:
    changed = replace(recipe, privacy=recipe.privacy.model_copy(update=settings))
    check(changed)
    return changed
