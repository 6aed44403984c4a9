"""The rows of a table in the columns' own units, from which the statistics of a study are computed."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, fields, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    from quorate.tasks.common.table_facts import TableFacts
    from quorate.tasks.data.stratified import Splitter
    from quorate.tasks.disclosure.tables.plan import PlannedStudy, PlanOutcomes
    from quorate.tasks.formula.terms import Formula

type Floats = NDArray[np.float64]
type Integers = NDArray[np.int64]


@dataclass(frozen=True)
class Variable:
    """A column, described in the same way at all sites.

    Args:
        name: The column's name.
        categories: The names of its categories; empty for numbers and dates.
        center: A typical value of a numeric column, for numerical conditioning.
        scale: Its typical spread.
        is_date: Whether the numbers are days since 1970.
    """

    name: str
    categories: tuple[str, ...] = ()
    center: float = 0.0
    scale: float = 1.0
    is_date: bool = False
    _order: tuple[str, ...] = field(default=(), repr=False, compare=False)
    """The order of the categories, if they have one; see `quorate.tasks.columns.order`."""


@dataclass(frozen=True)
class Schema:
    """The columns of a study. The server knows them without any rows.

    Args:
        predictors: The columns from which the target is predicted; empty if the task's inputs are no table.
        target: The outcome. With `time`, it says whether the event was observed.
        event: The index of the target's class that counts as the event; None unless it has two classes.
        time: The column with the time until the event or censoring, or with the exposure of a count.
        has_groups: Whether several rows may belong to one person.
        threshold: The probability at or above which the event is predicted.
        entry: The column with the time at which a row's follow-up begins.
    """

    predictors: tuple[Variable, ...]
    target: Variable
    event: int | None = None
    time: Variable | None = None
    has_groups: bool = False
    threshold: float = 0.5
    entry: Variable | None = None
    _formula: Formula | None = None
    _criteria: tuple[tuple[str, str], ...] = ()
    """The column and the description of each criterion by which rows are selected."""
    _listed: tuple[tuple[str, str], ...] = ()
    """The columns and values that criteria list."""
    _classes: tuple[str, ...] = ()
    """The target's classes before `event` has merged some."""
    _planned: PlannedStudy | None = None
    _scored_family: Literal["linear", "logistic", "cox"] | None = None
    """The family of the fitted regression that an evaluation scores."""

    @property
    def _section(self) -> str:
        """The section of the recipe that has `rows` and `categories`, for hints."""
        return "task" if self._planned is None else "plan"


@dataclass(frozen=True)
class Records:
    """Rows of a table as arrays. Categories are stored as indices; an unknown one gets `len(Variable.categories)`.

    Args:
        values: The predictors (n, p); NaN where a value is missing.
        target: The outcome (n,): the index of a class, or a number.
        time: The values (n,) of `Schema.time`; NaN where they are missing, or if there is no such column.
        person: The group id (n,) of each row; without groups, each row has its own. So has a row whose group is
            blank, but its id is negative.
        position: The position (n,) of each row in the task's training data or test data.
        entry: The values (n,) of `Schema.entry`, or NaN. A row that lacks its entry, or is never at risk, has no time.
    """

    values: Floats
    target: Floats
    time: Floats
    person: Integers
    position: Integers
    entry: Floats = field(default_factory=lambda: np.empty(0), kw_only=True)

    def __post_init__(self) -> None:
        """Give each row a missing entry time if none are given."""
        if not len(self.entry):
            object.__setattr__(self, "entry", np.broadcast_to(np.nan, len(self.target)))

    def __len__(self) -> int:
        return len(self.target)

    def select(self, rows: Integers | NDArray[np.bool_]) -> Records:
        """Return the rows with these indices, or those where a mask is true."""
        return replace(self, **{each.name: getattr(self, each.name)[rows] for each in fields(self)})

    def count_people(self) -> int:
        """Return the number of different people."""
        return len(np.unique(self.person))

    def select_samples(self, rows: Integers | NDArray[np.bool_]) -> Records:
        """Return the selected records, with their positions renumbered from 0 to match a subset of the samples."""
        found = self.select(rows)
        object.__setattr__(found, "position", np.arange(len(found)))
        return found


class DeferredRecords(Records):
    """Records of a large table, whose predictors take no memory until they are first used."""

    @classmethod
    def create(
        cls,
        read: Callable[[], Floats],
        target: Floats,
        time: Floats,
        person: Integers,
        position: Integers,
        entry: Floats | None = None,
    ) -> Records:
        """Return records whose `values` are loaded by calling `read` on first access."""
        found = object.__new__(cls)
        vars(found).update(_read=read, target=target, time=time, person=person, position=position)
        vars(found)["entry"] = np.broadcast_to(np.nan, len(target)) if entry is None else entry
        return found

    def __getattr__(self, name: str) -> Any:
        """Read and cache the predictors on the first access to `values`."""
        if name != "values":
            raise AttributeError(name)
        return vars(self).setdefault(name, vars(self)["_read"]())

    def select(self, rows: Integers | NDArray[np.bool_]) -> Records:
        """Return the records of the given rows, without loading predictors that have not been read yet."""
        if "values" in vars(self):
            return super().select(rows)
        read = partial(_select_values, self, rows)
        return self.create(
            read, self.target[rows], self.time[rows], self.person[rows], self.position[rows], self.entry[rows]
        )


def _select_values(records: Records, rows: Integers | NDArray[np.bool_]) -> Floats:
    """Return the predictor values of the given rows."""
    return records.values[rows]


@dataclass(frozen=True)
class TaskRecords:
    """The schema of a task, and the records that are aligned with its training and test data.

    Args:
        without_target: The number of rows that were left out because they have no outcome, by the key of their owner.
        not_selected: The number of rows that the recipe's conditions have left out, by the key of their owner.
        splitter: Makes further splits of the training rows; None if they are split like the samples of any task.
        validation: The records of the task's validation data, if it has some.
        owner_names: The value of the column `owner`, or else the file, by the key of each owner.
    """

    schema: Schema
    train: Records
    test: Records
    without_target: dict[int, int] = field(default_factory=dict)
    not_selected: dict[int, int] = field(default_factory=dict)
    splitter: Splitter | None = None
    validation: Records | None = None
    owner_names: dict[int, str] = field(default_factory=dict)
    _facts: TableFacts | None = None
    _outcomes: PlanOutcomes | None = None
    _has_counts: bool = False
    _cluster_problem: Exception | None = None
