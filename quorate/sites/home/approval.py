"""The scope of an operator's approval of a study that is similar to earlier ones."""

from __future__ import annotations

from pydantic import BaseModel


class Overlap(BaseModel):
    """What the operator has been shown about a study that is similar to earlier ones, and can approve.

    Args:
        recipe: a hash of the recipe, which is the same for a repeated run.
        files: the SHA-256 of each file that was read, by its path.
        covers: "rows" for a changed filter, "True values", the ids of similar runs, and the changes of sites.
    """

    recipe: str
    files: dict[str, str]
    covers: tuple[str, ...]
