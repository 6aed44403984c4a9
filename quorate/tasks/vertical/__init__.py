"""Vertically partitioned tables: each party has different columns of the same rows, and one has the labels.

The first party has the labels. If the rows carry keys, each table has an order of its own, and rows that others lack.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, reduce
from typing import ClassVar, Literal

import torch
from torch import Tensor, nn

from quorate.core.errors import DataError, RecipeError
from quorate.core.prng import Rand
from quorate.core.warning_kinds import DataLimit, issue_warning
from quorate.tasks.data import Data, digest_stride, hash_tensors
from quorate.tasks.people.origins import select_origins
from quorate.tasks.vertical.binned import Inputs

_AT_ONCE = 1 << 14  # rows that are encoded together
_USUAL_SHARE = 0.5  # of a party's keys that others have, too


def _fold_key(key: str) -> str:
    """Return a key without capitals, accents and spaces."""
    letters = unicodedata.normalize("NFKD", key.casefold())
    return "".join(each for each in letters if not unicodedata.combining(each) and not each.isspace())


@dataclass(frozen=True, eq=False)
class PartyTable:
    """The table of one party.

    Args:
        x: (n, inputs), float32, or columns that are encoded where they are needed.
        y: (n,), the labels; None: another party has them.
        keys: the unique key of each row; None: the tables of all parties have the same rows in the same order.
        origins: (n, 1), the origin of each row, when read at a site; see `quorate.tasks.people.origins`.
    """

    x: Inputs
    y: Tensor | None = None
    keys: Sequence[str] | None = None
    origins: Tensor | None = None


class PartyTables:
    """The tables of all parties, each of which is read when it is first needed.

    Args:
        names: the names of the parties, starting with the one that has the labels.
        read: function that reads a party's table.
        here: the parties whose tables this machine has; None: all.
        test: the fraction of the common rows that is held out for evaluation.
    """

    def __init__(
        self,
        names: Sequence[str],
        read: Callable[[str], PartyTable],
        here: Collection[str] | None = None,
        test: float = 0.2,
    ) -> None:
        self.names, self.test = tuple(names), test
        self.here = tuple(name for name in names if here is None or name in here)
        self._read, self._tables = read, dict[str, PartyTable]()

    def __getitem__(self, name: str) -> PartyTable:
        """Return the table of a party.

        Raises:
            DataError: if this machine does not have it, or it is invalid.
        """
        if name not in self._tables:
            self._tables[name] = self._read(name)
        return self._tables[name]

    @cached_property
    def _common(self) -> list[Tensor]:
        """For each table, the indices of the rows that all parties have, in ascending order of keys."""
        tables = [self[name] for name in self.names]
        rows = common_rows([table.keys for table in tables], len(tables[0].x))
        if not len(rows[0]):
            raise no_common_rows(self.names)
        return rows

    @cached_property
    def y(self) -> Tensor:
        """The labels (m,) of the rows that all parties have, in ascending order of keys.

        Raises:
            DataError: if a table is not on this machine, or no row is common to all.
        """
        y = self[self.names[0]].y
        assert y is not None
        return y[self._common[0]]

    @property
    def origins(self) -> Tensor | None:
        """The origins (m, 1) of the rows that all parties have, from the first table that has any; see `y`."""
        found = (select_origins(self[name].origins, own) for name, own in zip(self.names, self._common, strict=True))
        return next((each for each in found if each is not None), None)

    def inputs(self, rows: Tensor) -> Tensor:
        """Return the concatenated inputs (b, all inputs) of all parties, for the given indices into the common rows.

        Raises:
            DataError: see `y`.
        """
        if len(rows) > _AT_ONCE:
            return torch.cat([self.inputs(each) for each in rows.split(_AT_ONCE)])
        return torch.cat([self[name].x[own[rows]] for name, own in zip(self.names, self._common, strict=True)], dim=1)

    @property
    def joined(self) -> tuple[Tensor, Tensor]:
        """The inputs (m, all inputs) and labels (m,) of the rows that all parties have; see `y`."""
        return self.inputs(torch.arange(len(self.y))), self.y

    def warn_if_few_matches(self, name: str, common: int) -> None:
        """Warn if the `common` rows are under half of a party's rows.

        That suggests that keys are spelled differently.
        """
        keys = self[name].keys or ()
        if common >= _USUAL_SHARE * len(keys):
            return
        text = f"{common} of {len(keys)} keys of `{name}` are in the tables of all parties"
        with suppress(DataError):  # the tables of others may be elsewhere
            alike = set.intersection(*({_fold_key(key) for key in self[each].keys or ()} for each in self.names))
            if len(alike) > common:
                text += f"; with capitals, accents and spaces written alike, it would be {len(alike)}"
        issue_warning(DataLimit(text), stacklevel=2)

    def require_all(self) -> None:
        """Raise unless this machine has the tables of all parties.

        Raises:
            DataError: naming the missing file.
        """
        for name in self.names:
            if name not in self.here:
                _ = self[name]

    def rows(self, part: Literal["train", "test"], count: int) -> Tensor:
        """Return the indices of the training or test rows among `count` common rows.

        They do not depend on a run's seed, so that all runs are evaluated on the same rows.
        """
        order = torch.randperm(count, generator=Rand(0).fold("test rows").generator())
        held_out = int(count * self.test)
        return (order[:held_out] if part == "test" else order[held_out:]).sort().values


class PartyData(Data):
    """The training or test rows of vertically partitioned data, joined if this machine has all parties' tables.

    Args:
        tables: the tables of the parties.
        part: "train" or "test".
    """

    in_memory: ClassVar[bool] = True
    of_parties: ClassVar[bool] = True
    tables: PartyTables
    part: Literal["train", "test"]
    key: None

    def __init__(self, tables: PartyTables, part: Literal["train", "test"]) -> None:
        """Refer to the training or test rows of the parties' tables, without reading any table."""
        for name, value in {"tables": tables, "part": part, "key": None}.items():
            object.__setattr__(self, name, value)

    __eq__ = object.__eq__
    __hash__ = object.__hash__

    def __repr__(self) -> str:
        return f"PartyData({', '.join(self.tables.names)}; {self.part})"

    @property
    def _is_whole(self) -> bool:
        """Whether this machine has the tables of all parties."""
        return self.tables.here == self.tables.names

    def __len__(self) -> int:
        """Return the number of rows; if some tables are on other machines, the number before keys are matched."""
        return len(self._rows) if self._is_whole else len(self.tables.rows(self.part, len(self._first.x)))

    @property
    def _first(self) -> PartyTable:
        """The table of the first party whose data is on this machine."""
        return self.tables[self.tables.here[0]]

    @cached_property
    def _rows(self) -> Tensor:
        """The indices of these rows among the rows that all parties have."""
        return self.tables.rows(self.part, len(self.tables.y))

    @cached_property
    def x(self) -> Tensor:
        """The joined inputs (n, all inputs), which may take much more memory than the tables."""
        return self.tables.inputs(self._rows)

    @cached_property
    def y(self) -> Tensor:
        """The labels (n,)."""
        return self.tables.y[self._rows]

    @cached_property
    def origins(self) -> Tensor | None:
        """The origins (n, 1) of the rows, if this machine has all tables."""
        return select_origins(self.tables.origins, self._rows) if self._is_whole else None

    def take(self, indices: Tensor, rand: Rand, stream: Sequence[str | int] = ()) -> tuple[Tensor, Tensor]:
        """Return the inputs and labels of a batch."""
        return self.move_batch(self.tables.inputs(self._rows[indices]), self.y[indices])

    def batches(self, size: int) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield all rows in their order, in batches of at most `size`, for an evaluation."""
        for rows, y in zip(self._rows.split(size), self.y.split(size), strict=True):
            yield self.tables.inputs(rows), y

    def require_all(self) -> None:
        """Raise unless this machine has the tables of all parties; see `Data.require_all`."""
        self.tables.require_all()

    def to(self, device: torch.device | str) -> Data:
        """Return the rows on a device; on the CPU, nothing is read."""
        return self if torch.device(device).type == "cpu" else super().to(device)

    def digest(self) -> str | None:
        """Return a hash of the data, used to detect changes; None if some tables are on other machines."""
        if not self._is_whole:
            return None
        (inputs,) = self.tables.inputs(self._rows[:1]).shape[1:]
        every = digest_stride(4 * inputs * len(self._rows))
        return hash_tensors(self.tables.inputs(self._rows[::every]), self.y)


def common_rows(keys: Sequence[Sequence[str] | None], count: int) -> list[Tensor]:
    """Return, for each table, the indices of the rows whose keys all tables have, in ascending order of keys.

    Args:
        keys: the keys of each table; None if all tables have the same rows.
        count: the number of rows, used for tables without keys.
    """
    given = [each for each in keys if each is not None]
    if len(given) < len(keys):
        return [torch.arange(count)] * len(keys)
    import polars as pl

    tables = [pl.DataFrame({"key": each}, {"key": pl.String}).with_row_index(str(n)) for n, each in enumerate(given)]
    common = reduce(lambda all, each: all.join(each, on="key"), tables).sort("key")  # by code points, as Python does
    return [torch.from_numpy(common[str(n)].cast(pl.Int64).to_numpy().copy()) for n in range(len(given))]


def no_common_rows(names: Sequence[str]) -> DataError:
    """Return the `DataError` for tables that have no key in common."""
    return DataError(
        f"no key is in the tables of all parties: {', '.join(names)}",
        "do all parties spell the keys the same way? Keys are compared as text, so `0012` is not `12`, and `AB` is not"
        " `ab`",
    )


class PartyModel(nn.Module):
    """A model with bottom layers for each party, and a top model that takes their concatenated outputs.

    Args:
        parts: each party's number of inputs and its layers, (n, inputs) -> (n, outputs), by party name; None for a
            party that has the labels only.
        top: (n, outputs of all parties) -> the model's outputs.

    Raises:
        RecipeError: if a party's name is not allowed, or a party other than the first has no layers.
    """

    penalty = 0.0
    """The `penalty` with which `vertical_split_learning` trains this model, unless the recipe sets one."""

    def __init__(self, parts: Mapping[str, tuple[int, nn.Module] | None], top: nn.Module) -> None:
        """Register each party's bottom layers, given as (number of inputs, module), and the shared top model."""
        super().__init__()
        self.inputs = {name: 0 if part is None else part[0] for name, part in parts.items()}
        """The number of inputs of each party."""
        for place, (name, part) in enumerate(parts.items()):
            if place and part is None:
                raise RecipeError(f"`{name}` has no layers; only the first party, with the labels, needs none")
            try:
                self.add_module(name, nn.Sequential() if part is None else part[1])
            except KeyError as error:
                raise RecipeError(f"a party can't be called `{name}`", f'"{name.replace(".", "_")}_1"') from error
        if TOP in parts:
            raise RecipeError(f"a party can't be called `{TOP}`, which is the name of the shared top layers", '"top_1"')
        self.add_module(TOP, top)

    def weigh_penalty(self, name: str, rows: int) -> float:
        """Return the factor of `penalty` for the parameter of this name, given the number of training rows."""
        return 1.0

    def forward(self, x: Tensor) -> Tensor:
        """Return the outputs for joined inputs (n, all inputs)."""
        columns = x.split(list(self.inputs.values()), dim=1)
        # As contiguous tensors, which each party has, too, so that the bits are the same.
        named = zip(self.inputs, columns, strict=True)
        outputs = [self.get_submodule(name)(part.contiguous()) for name, part in named if part.shape[1]]
        return self.get_submodule(TOP)(torch.cat(outputs, dim=1))  # type: ignore[no-any-return]


TOP = "top"
"""The name of the layers above those of the parties."""
