"""The mesh of a run: how its workers split the data, the pipeline stages and the layers within a stage."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Annotated, Any, Literal, NamedTuple

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field

from quorate.core.errors import RecipeError

Length = Annotated[int, Field(ge=1)]


def _validate_shares(value: Any) -> Any:
    """Validate `shares` as positive numbers or "speed", with a single error message that covers both forms."""
    numbers = value if isinstance(value, list | tuple) else ()
    valid = all(isinstance(each, int | float) and not isinstance(each, bool) and 0 < each < inf for each in numbers)
    if value != "speed" and not (isinstance(value, list | tuple) and valid):
        raise ValueError(f'write numbers above 0, e.g. [2, 1], or "speed", not {value!r}')
    return value if value == "speed" else tuple(map(float, value))


class Place(NamedTuple):
    """A worker's coordinates in the mesh, from 0."""

    data: int
    stage: int
    within: int


class Mesh(BaseModel):
    """The number of workers along each dimension of a run; their product is the total number of workers.

    Consecutive ranks split the layers of one stage; the next dimension is the stages, and the last the replicas.

    Args:
        data: number of model replicas; each trains on its own samples.
        stage: number of pipeline stages; None: as many as the remaining workers allow.
        within: number of workers that split each layer of a stage.
        shares: relative size of each of these workers' part of a layer, e.g. [2, 1] if the first is twice as fast;
            "speed": proportional to the machine speeds in the recipe's [cluster]; if empty, equal parts.
        order: a replica's workers in the order of their stages, for unequal machines: with [0, 2, 1], the second worker
            has the last of three stages. The first worker must have the first stage, since it records the run.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    data: Length = 1
    stage: Length | None = None
    within: Length = 1
    order: tuple[int, ...] | None = None
    shares: Annotated[tuple[float, ...] | Literal["speed"], BeforeValidator(_validate_shares)] = ()

    @property
    def weights(self) -> tuple[float, ...]:
        """The relative shares of the workers that split the layers of a stage.

        Raises:
            RecipeError: if `shares` is "speed" and the machine speeds are not known yet; see `with_speeds`.
        """
        if self.shares == "speed":
            raise RecipeError('[mesh] `shares` = "speed" needs a recipe with its [cluster]', "shares = [2, 1]")
        return self.shares or (1.0,) * self.within

    def with_speeds(self, seconds: Sequence[float]) -> Mesh:
        """Return the mesh with `shares = "speed"` resolved from the machines' seconds per sample, given by rank.

        All stages and replicas use the same shares, so the slowest machine at each position determines its share.
        """
        if self.shares != "speed":
            return self
        slowest = [max(seconds[place :: self.within]) for place in range(self.within)]
        return self.model_copy(update={"shares": tuple(max(slowest) / each for each in slowest)})

    def shape(self, size: int) -> Place:
        """Return the length of each dimension for a number of workers.

        Raises:
            RecipeError: if the product of the lengths is not `size`, or `shares` or `order` does not match the lengths.
        """
        if len(self.shares) not in (0, self.within) and self.shares != "speed":
            example = [2] + [1] * (self.within - 1) if self.within > 1 else []
            raise RecipeError(
                f"[mesh] `shares` has {len(self.shares)} numbers, but within = {self.within}",
                f"shares = {example}, one for each worker that divides a layer",
            )
        others = self.data * self.within
        stages = self.stage or max(1, size // others)
        if others * stages != size:
            product = " x ".join(str(each) for each in (self.data, stages, self.within))
            raise RecipeError(
                f"[mesh] has data x stage x within = {product} = {others * stages} places, but the run has {size}"
                " workers",
                f"workers = {others * stages}",
            )
        if self.order is not None and (self.order[:1] != (0,) or sorted(self.order) != list(range(stages))):
            raise RecipeError(
                f"[mesh] `order` must list the numbers from 0 to {stages - 1}, starting with 0; got {list(self.order)}",
                f"order = {list(range(stages))}",
            )
        return Place(self.data, stages, self.within)

    def place(self, rank: int, size: int) -> Place:
        """Return the mesh coordinates of a rank, in a run of `size` workers."""
        _, stages, within = self.shape(size)
        worker = rank // within % stages
        return Place(rank // (stages * within), self.order.index(worker) if self.order else worker, rank % within)

    def ranks(self, size: int, place: Place, dimension: str) -> Sequence[int]:
        """Return, in order, the ranks along one dimension of the mesh that pass through the given coordinates.

        Args:
            dimension: "data", "stage" or "within".
        """
        _, stages, within = shape = self.shape(size)
        places = [place._replace(**{dimension: each}) for each in range(getattr(shape, dimension))]
        workers = self.order or range(stages)
        return [(each.data * stages + workers[each.stage]) * within + each.within for each in places]


ONE_PIPELINE = Mesh()
"""All workers are stages of one pipeline."""
