"""The argument `privacy`, and what it promises."""

from __future__ import annotations

import os
from collections.abc import Hashable
from pathlib import Path
from typing import Annotated, Any, ClassVar

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from quorate.core.errors import RecipeError

_EXAMPLES = {
    "epsilon": "a positive number, as in epsilon=3",
    "delta": "a probability below 1 / the number of people, as in delta=1e-5",
    "max_grad_norm": "a positive number, as in max_grad_norm=1.0",
    "colluding": "a number of parties, as in colluding=1",
    "share": "a part of the budget, above 0 and at most 1, as in share=0.2",
}
_UNMASKING_HOLDERS = 3  # who can read each term if they collude with the server
EXAMPLE = "privacy=quorate.DifferentialPrivacy(epsilon=3, delta=1e-5)"


class Guarantee(BaseModel):
    """Those arguments of `DifferentialPrivacy` on which all parties must agree."""

    model_config = ConfigDict(extra="forbid", frozen=True, allow_inf_nan=False)

    LIMIT: ClassVar = ("epsilon", "delta", "colluding", "has_people")
    """The fields of an officer's limit."""

    epsilon: Annotated[float, Field(gt=0)]
    delta: Annotated[float, Field(gt=0, lt=1)]
    max_grad_norm: Annotated[float, Field(gt=0)] = 1.0
    colluding: Annotated[int, Field(ge=0)] = 1
    has_people: bool = False
    share: Annotated[float, Field(gt=0, le=1, exclude_if=lambda share: share == 1)] = 1.0

    @property
    def unit(self) -> str:
        """What the guarantee protects."""
        return "person" if self.has_people else "row"

    def require_honest_party(self, parties: int) -> None:
        """Raise a `RecipeError` unless somebody is left to add the noise."""
        if self.colluding >= parties:
            raise RecipeError(
                f"`colluding` is {self.colluding}, but there are only {parties} parties", f"colluding={parties - 1}"
            )

    def describe(self) -> str:
        """Return the guarantee in words."""
        others = {0: "alone", 1: "together with 1 party"}.get(self.colluding, f"together with {self.colluding} parties")
        return f"epsilon {self.epsilon:g} and delta {self.delta:g} for each {self.unit}, against the server {others}"

    def list_exceptions(self) -> list[str]:
        """Return what the guarantee does not cover."""
        counted = "rows and people" if self.has_people else "rows"
        return [
            f"the total number of training {counted}",
            "the initial weights, the learning rates, and the time that steps take",
            "inputs or predictions that the script computes from several rows, such as differences to its own means",
            "a person's rows at other parties" if self.has_people else "a person's other rows",
        ]


def make_guarantee(**given: Any) -> Guarantee:
    """Return a guarantee, or raise a `RecipeError` that names the wrong value."""
    try:
        return Guarantee.model_validate(given)
    except ValidationError as error:
        name = str(error.errors()[0]["loc"][0])
        raise RecipeError(f"`{name}` is {given[name]!r:.60}", _EXAMPLES[name]) from None


def count_honest(colluding: int, terms: int) -> int:
    """Return how many parties' noise in a masked sum stays hidden from the server and those that collude with it."""
    if colluding >= _UNMASKING_HOLDERS:
        return 1
    return max(1, terms - colluding)


class DifferentialPrivacy:
    """The guarantee of parties that train together; pass it as `privacy=` to `prepare_columns` and `distributed`.

    The parties then run DP-SGD on their pooled rows. In each step, `split_work` draws each row with the probability
    batch size / rows of all parties. Each row's gradient is computed alone and clipped, and each party adds its share
    of the noise under the masks of secure aggregation. Quorate chooses the noise so that the whole training, with its
    validations, spends `epsilon`.

    Args:
        epsilon: The limit for all that a party's ledger has recorded: the preparation, this run, and earlier runs.
            If the ledger has a lower limit of the party's officer, that one holds.
        delta: The delta of (epsilon, delta)-differential privacy; it must be below 1 / the number of people.
        share: The part of that budget which this run may spend. With 0.2, five such runs fit, as for tuning.
        epochs: The passes over the loader. None takes them from `steps=`, or from the `range` around the loop.
        max_grad_norm: The norm to which the gradient of each row, or of each person, is clipped.
        colluding: The number of parties that may tell the server their noise. The noise of the others suffices.
        people: For each of this party's training rows, a value that names its person, such as a column of patient
            numbers. A person's rows are then drawn and clipped together, and the guarantee holds for each person.
        changing_loss: Whether the loss may change from step to step, as with a scheduled weight. Set it only if no such
            change depends on the training rows.
        ledger: The file in which this party records what it has spent. None: the one that its invitation `NAME.json`
            has used before, or else `privacy.jsonl` in the folder `NAME-home` beside it.

    Raises:
        RecipeError: If a value is out of range.

    Example:
        >>> quorate.DifferentialPrivacy(epsilon=3, delta=1e-5, people=["ann", "bob", "ann"])
        DifferentialPrivacy(epsilon 3 and delta 1e-05 for each person, against the server together with 1 party)
    """

    def __init__(
        self,
        epsilon: float,
        delta: float,
        *,
        share: float = 1.0,
        epochs: int | None = None,
        max_grad_norm: float = 1.0,
        colluding: int = 1,
        people: Any = None,
        changing_loss: bool = False,
        ledger: str | os.PathLike[str] | None = None,
    ) -> None:
        given = {"epsilon": epsilon, "delta": delta, "max_grad_norm": max_grad_norm, "colluding": colluding}
        self._settings = make_guarantee(**given, share=share, has_people=people is not None)
        if epochs is not None and (isinstance(epochs, bool) or not isinstance(epochs, int) or epochs < 1):
            raise RecipeError(f"`epochs` is a whole number, at least 1; got {epochs!r:.60}", "epochs=10")
        if not isinstance(changing_loss, bool):
            raise RecipeError(f"`changing_loss` is True or False; got {changing_loss!r:.60}", "changing_loss=True")
        self._epochs = epochs
        self._changing_loss = changing_loss
        self._people = None if people is None else number_people(people)
        self._ledger = None if ledger is None else Path(ledger)

    def __repr__(self) -> str:
        return f"DifferentialPrivacy({self._settings.describe()})"


def read_privacy(value: Any) -> DifferentialPrivacy | None:
    """Return the argument `privacy`, or raise a `RecipeError`."""
    if value is not None and not isinstance(value, DifferentialPrivacy):
        raise RecipeError(f"`privacy` is {value!r:.60}", EXAMPLE)
    return value


def number_people(people: Any) -> list[int]:
    """Return the number of each row's person, counted from 0, or raise a `RecipeError`."""
    hint = 'people=table["patient"]'
    if isinstance(people, str | bytes) or not hasattr(people, "__len__"):
        raise RecipeError(f"`people` has one value for each training row; got {people!r:.60}", hint)
    numbers: dict[Hashable, int] = {}
    found = []
    for row, name in enumerate(people.tolist() if hasattr(people, "tolist") else people):
        if not isinstance(name, str | int | float) or name == "" or name != name:
            raise RecipeError(f"`people` needs a text or a number for each row, but row {row} has {name!r:.60}", hint)
        found.append(numbers.setdefault(name, len(numbers)))
    return found


def list_people(privacy: DifferentialPrivacy, rows: int) -> list[int]:
    """Return the number of each row's person; without `people`, each row is one."""
    if privacy._people is None:
        return list(range(rows))
    if len(privacy._people) != rows:
        raise RecipeError(
            f"`people` has {len(privacy._people):,} values, but this party has {rows:,} training rows",
            "give the person of each training row, in the same order",
        )
    return privacy._people
