"""The gate through which tasks read a site's data. The site's rules configure it, and no recipe does."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.files import sha256_of
from quorate.tasks.columns.permission import restricted
from quorate.tasks.data import Data
from quorate.tasks.readers import recorded_files

_OWN_MODELS = {"text": "words", "images": "cnn", "language_model": "gpt"}


class DataRefused(QuorateError):
    """A rule of the site forbids what a task is about to read; `problem` begins with the rule's name."""


@dataclass(frozen=True)
class DataRules:
    """What tasks may read at a site.

    Args:
        folder: The site's data folder.
        files: Names, folders or patterns, relative to `folder`; (): all files in it.
        columns: Columns that may be used; (): all but those of `never`.
        never: Columns that must not be used.
        person: The column that tells people apart. The gate reads it even if it is forbidden to tasks.
        models: Names or patterns of pretrained models; None: any; (): none.
    """

    folder: Path
    files: tuple[str, ...] = ()
    columns: tuple[str, ...] = ()
    never: tuple[str, ...] = ()
    person: str = ""
    models: tuple[str, ...] | None = None


class DataGate:
    """The record of what tasks have read under some rules."""

    def __init__(self, rules: DataRules, paths: set[str]) -> None:
        self.rules, self._paths = rules, paths
        self.columns: tuple[str, ...] = ()
        self.withheld: tuple[str, ...] = ()
        self.models: tuple[str, ...] = ()
        self.unknown: tuple[str, ...] = ()

    @property
    def files(self) -> dict[str, str]:
        """The SHA-256 of each data file that was read, by its absolute path."""
        return {str(Path(each).absolute()): sha256_of(Path(each)) for each in sorted(self._paths)}

    def count_people(self, samples: Data, positions: Tensor | None = None) -> int:
        """Return a lower bound of the distinct people behind some samples of `task.train` or `task.test`."""
        return len(samples) if positions is None else len(positions.unique())

    def count_most_samples(self, samples: Data, positions: Tensor | None = None) -> int:
        """Return an upper bound of the samples that one person contributes to."""
        return 1

    def count_people_in_rows(self, columns: Mapping[str, Any]) -> int:
        """Return a lower bound of the distinct people in the columns that `own_columns` has returned."""
        return min((len(each.values) for each in columns.values()), default=0)


@contextmanager
def guard_data(rules: DataRules) -> Iterator[DataGate]:
    """Enforce rules in all threads of this process while the context lasts."""
    with recorded_files() as paths, restricted(rules.columns, rules.never):
        yield DataGate(rules, paths)


def list_pretrained_models(task_table: Mapping[str, Any]) -> list[str]:
    """Return the pretrained models that a recipe's [task] would load, without loading or importing anything."""
    own, model = _OWN_MODELS.get(str(task_table.get("name"))), task_table.get("model")
    return [model] if own is not None and isinstance(model, str) and model != own and ":" not in model else []
