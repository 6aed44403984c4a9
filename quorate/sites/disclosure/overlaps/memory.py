"""The folder `people` of a site's home, which only the site's user can read, and which never leaves the site.

Files:
    index.json: An `Index`. It is written last, so that a crash leaves the earlier state.
    hashes.bin: The keyed hash of each person, 8 bytes each. A person's position here is their number.
    ID.npz: The `Members` of each `Answer`.
"""

from __future__ import annotations

import hashlib
import io
import secrets
import zipfile
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray
from pydantic import BaseModel, Field

from quorate.core.errors import DataError
from quorate.core.files import sync_folder, write_atomically
from quorate.core.locks import lock_file
from quorate.sites.disclosure.overlaps.filters import Filter, list_earlier_filters
from quorate.sites.disclosure.overlaps.sets import Role
from quorate.sites.home.site import Site
from quorate.tasks.records import Integers

SLOTS = 8191
"""The length of the vector that stands for a set. At a larger site, several people share a slot. This is a linear map,
so a combination of sets that leaves few people leaves few slots, and the cost of a comparison is bounded."""


class KnownSet(BaseModel):
    """A `RowSet` without its members; `digest` is the sum of their hashes."""

    role: Role
    label: str
    digest: int


class Answer(BaseModel):
    """Sets of people about which a site has answered together.

    Args:
        id: A hash of the sets.
        training: The id of the first training run that had them.
        name: That run's name.
        scope: See `RowSet`.
        is_split: Whether the categories are those of a random part of the rows.
        plan: The result of `identify_reading` for the run's analysis plan; "" without one.
    """

    id: str = Field(pattern="^[0-9a-f]+$")
    training: str
    name: str
    scope: str
    is_split: bool
    sets: list[KnownSet]
    plan: str = ""


class Members(NamedTuple):
    """The people of an `Answer`.

    Args:
        counts: The number of rows (sets, slots) of each set in each slot.
        everybody: One bit for each person's number, which says whether they are in any of the sets.
    """

    counts: NDArray[np.int32]
    everybody: NDArray[np.uint8]


class SummedWith(BaseModel):
    """The numbers of the sites with which a training run has summed the sets of people with these digests."""

    training: str
    name: str
    digests: set[int]
    sites: set[int]


class Index(BaseModel):
    """The table of contents of the memory.

    Args:
        key: The secret key of the hashes.
        people: The number of valid hashes.
        sha256: The checksum of these hashes.
        row_columns: The columns that identify the rows of tables without person ids.
        begun_before: The ids of the training runs that had sent messages before the site had this memory.
        recipes: The hashes of the recipes whose task has been loaded for a run.
        plans: For each `Answer.plan`, the hashes of its people and of each column's coding that have been answered.
    """

    version: Literal[1]
    key: str = Field(pattern="^[0-9a-f]{64}$")
    people: int
    sha256: str
    row_columns: list[list[str]]
    begun_before: set[str]
    recipes: set[str]
    filters: list[Filter]
    answers: list[Answer]
    sums: list[SummedWith]
    plans: dict[str, dict[str, set[str]]] = Field(default_factory=dict)


class Memory:
    """The memory while it is locked; see `open_memory`. Changes last only if they are saved."""

    def __init__(self, site: Site, data: Path) -> None:
        self._folder = site.home / "people"
        self._path = self._folder / "index.json"
        if self._path.exists() or (self._folder / "hashes.bin").exists():
            with self._explain_damage():
                self.index = Index.model_validate_json(self._path.read_bytes())
        else:
            self.index = _create_index(site, data)
            self._folder.mkdir(mode=0o700, exist_ok=True)
            sync_folder(site.home)
            self.save()

    @cached_property
    def _hashes(self) -> NDArray[np.uint64]:
        """The hash of each person, by number."""
        content = b""
        with self._explain_damage():
            if self.index.people:
                content = (self._folder / "hashes.bin").read_bytes()[: 8 * self.index.people]
            if hashlib.sha256(content).hexdigest() != self.index.sha256:
                raise ValueError("wrong checksum")
        return np.frombuffer(content, dtype="<u8")

    def number_people(self, hashes: NDArray[np.uint64]) -> Integers:
        """Return the numbers (n,) of people with these hashes (n,); new people get the next ones."""
        self._hashes = np.concatenate([self._hashes, hashes[~np.isin(hashes, self._hashes)]])
        order = np.argsort(self._hashes, kind="stable")
        return order[np.searchsorted(self._hashes[order], hashes)]

    def choose_columns(self, names: Sequence[str]) -> Sequence[str]:
        """Return the columns that identify a table's rows: those that it had at first, even if it has more by now."""
        for known in self.index.row_columns:
            if set(known) <= set(names):
                return known
        self.index.row_columns.append(list(names))
        self.save()
        return names

    def read_members(self, answer: Answer) -> Members:
        """Read the people of an answer, with as many slots as the site has by now."""
        with self._explain_damage():
            arrays = np.load(io.BytesIO((self._folder / f"{answer.id}.npz").read_bytes()))
            counts = arrays["counts"]
            return Members(np.pad(counts, ((0, 0), (0, self.slots - counts.shape[1]))), arrays["everybody"])

    @property
    def slots(self) -> int:
        """The number of slots in use."""
        return min(SLOTS, len(self._hashes))

    def add(self, answer: Answer, members: Members) -> None:
        """Store an answer and its people."""
        if len(self._hashes) > self.index.people:
            content = self._hashes.astype("<u8").tobytes()
            write_atomically(self._folder / "hashes.bin", content, private=True)
            self.index.people = len(self._hashes)
            self.index.sha256 = hashlib.sha256(content).hexdigest()
        packed = io.BytesIO()
        np.savez_compressed(packed, counts=members.counts, everybody=members.everybody)
        write_atomically(self._folder / f"{answer.id}.npz", packed.getvalue(), private=True)
        sync_folder(self._folder)
        self.index.answers.append(answer)
        self.save()

    def save(self) -> None:
        """Write the index, and wait until it is on the disk."""
        write_atomically(self._path, self.index.model_dump_json().encode(), private=True)
        sync_folder(self._folder)

    @contextmanager
    def _explain_damage(self) -> Iterator[None]:
        """Convert the errors of reading a file into a `DataError`."""
        try:
            yield
        except (OSError, ValueError, KeyError, EOFError, NotImplementedError, zipfile.BadZipFile, zlib.error) as error:
            raise DataError(
                f"the memory of earlier studies in `{self._folder}` is damaged, or a newer version has written it",
                "restore the folder from a backup; if you delete it, the site forgets whom it has answered about",
            ) from error


@contextmanager
def open_memory(site: Site, data: Path) -> Iterator[Memory]:
    """Lock and read a site's memory, or create it.

    Args:
        data: The site's data folder.

    Raises:
        DataError: If it is damaged.
    """
    with lock_file(site.home / "people.lock"):
        yield Memory(site, data)


def _create_index(site: Site, data: Path) -> Index:
    """Return a new index, with what the records of earlier training runs tell."""
    return Index(
        version=1,
        key=secrets.token_hex(32),
        people=0,
        sha256=hashlib.sha256().hexdigest(),
        row_columns=[],
        begun_before={str(each.get("training")) for each in site.sent_messages()},
        recipes=set(),
        filters=list(list_earlier_filters(site, data)),
        answers=[],
        sums=[],
    )
