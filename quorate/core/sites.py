"""The sites of a run's workers: groups with fast links inside and slow ones between them."""

from __future__ import annotations

from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field

from quorate.core.errors import RecipeError
from quorate.core.group_node import format_ranks

_Group = Annotated[tuple[Annotated[int, Field(ge=0)], ...], Field(min_length=1)]


class Sites(BaseModel):
    """The assignment of workers to sites.

    Args:
        ranks: the worker ranks of each site; by default those of [[cluster.site]]. A worker that is not listed forms
            its own site.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    ranks: tuple[_Group, ...] = ()

    def group_ranks(self, size: int) -> tuple[tuple[int, ...], ...]:
        """Return the ranks of each site in a run of `size` workers; each unlisted worker forms its own site.

        Raises:
            RecipeError: if a listed worker does not exist, or is in two sites.
        """
        placed = [rank for site in self.ranks for rank in site]
        unknown = sorted({rank for rank in placed if rank >= size})
        if unknown:
            raise RecipeError(
                f"a site has worker {format_ranks(unknown)}, but the run has {size} workers, from 0 to {size - 1}",
                f"workers = {max(placed) + 1}",
            )
        if len(set(placed)) < len(placed):
            twice = next(rank for rank in placed if placed.count(rank) > 1)
            raise RecipeError(f"worker {twice} is listed in two sites", "name each worker once")
        return *self.ranks, *((rank,) for rank in range(size) if rank not in placed)


ALONE = Sites()
"""The assignment in which each worker forms its own site."""
