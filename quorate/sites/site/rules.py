"""The rules of a site: in which trainings its data may take part. What is not allowed does not start."""

from __future__ import annotations

import fnmatch
import re
import tomllib
from collections.abc import Iterator
from datetime import date
from pathlib import Path, PurePosixPath
from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field, ValidationError, field_validator

from quorate.core.devices import NAMES
from quorate.core.errors import DataError, Forbidden, RecipeError, suggestion
from quorate.core.files import parsed_toml, read_text
from quorate.core.hours import Hours
from quorate.core.limits import THREADS
from quorate.core.quantities import bytes_per_second

LEAST_PEOPLE = 10
"""Rules can't allow trainings on fewer people, or rows: their update would show single ones."""
DELTA = 1e-5
"""The delta of a site whose rules name none."""
_LARGEST_DELTA = 1e-3  # a mechanism may publish this share of all rows, and still have an epsilon of 0
Names = tuple[Annotated[str, Field(min_length=1)], ...]


class RuleBroken(Forbidden):
    """A rule of the site forbids a training or a message; the text names the rule, and holds nothing of the data."""


class Statements(BaseModel):
    """What only a site can say about its trainings, for the report to its data protection officer; "": not said yet.

    Args:
        organisation: that is responsible for the data (the controller): name and address.
        jointly: others that are responsible with it, and their contacts, or "none".
        officer: the data protection officer, and how to reach this person.
        contact: who is in charge of the trainings, and how to reach this person.
        legal_basis: why the data may be used.
        people: whose data they are, such as "patients since 2019".
        data: what kinds of data they are, such as "health data".
        recipients: organisations that run the server, take part, or get the model.
        countries: outside the EU to which something is sent, and the safeguards there, or "none".
        keep: how long what is kept.
        necessity: why the trainings are necessary and proportionate.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)

    organisation: str = ""
    jointly: str = ""
    officer: str = ""
    contact: str = ""
    legal_basis: str = ""
    people: str = ""
    data: str = ""
    recipients: str = ""
    countries: str = ""
    keep: str = ""
    necessity: str = ""


class Rules(BaseModel):
    """The rules of a site, from `rules.toml`; all of them hold for each training.

    Args:
        tasks: that may be trained, such as "table"; no other one is.
        files: of the data folder, that may be read, or patterns such as "*.csv"; (): all.
        columns: that may be used; (): all but those of `never`.
        never: columns that must not be used.
        purposes: that may be the recipe's `purpose`; (): all.
        code: the SHA-256 of files with code of your own that may run; (): none.
        models: pretrained models that may be loaded, or patterns such as "google/*"; None: any.
        min_people: people that each message rests on, at least; without `person`, rows.
        person: the column that tells people apart.
        min_sites: sites whose updates are added up before anybody can read the sum, at least; without secure
            aggregation, of a round.
        min_cell: the smallest count, other than 0, that statistics about this site alone may show.
        site_sums: whether the server may read or derive this site's own sums of statistics, whatever `min_cell` is, as
            it can with `site_effects`, with `leave_one_site_out`, and without secure aggregation.
        secure_aggregation: whether the server must not be able to read this site's updates.
        auditors: public keys of the auditors that may read this site's masked updates, and tell the server whether they
            follow from its data; (): none.
        encrypted_rows: whether this site's rows may leave it encrypted, as encrypted proofs need. The server can read
            them with the help of one site, the key holder, whatever `min_sites` is.
        epsilon_total: limit of the epsilon of all that this site has sent, by its own account; None: trainings need no
            differential privacy.
        epsilon_year: limit of the epsilon of what it has sent in the last 365 days.
        delta: at which these limits hold, whatever a recipe's `delta` is.
        trust_server_noise: whether noise counts that the server says it adds, which this site can't verify.
        approve: "ask": a person approves each training; "rules": those that keep the rules begin by themselves.
        until: the day after which no training begins.
        hours: in which this site takes part, such as "20:00-06:00"; None: always.
        cpu: share of this machine's processors, at most.
        device: where trainings compute: "cpu", "cuda", "cuda:N", "mps", or "auto" for a CUDA device if there is one;
            None: on the CPU. `--device` takes its place.
        threads: PyTorch's threads of a training; their number may change the last bits. `--threads` takes its place.
        line: bytes per second that are sent or received, at most, such as "2 Mbit/s"; None: no limit.
        contact: the person responsible at this site, for its reports.
        report: what only this site can say, for its data protection officer.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)

    tasks: Names = Field(min_length=1)
    files: Names = ()
    columns: Names = ()
    never: Names = ()
    purposes: Names = ()
    code: tuple[Annotated[str, Field(pattern="^[0-9a-f]{64}$")], ...] = ()
    models: Names | None = None
    min_people: int = Field(default=LEAST_PEOPLE, ge=LEAST_PEOPLE)
    person: str = ""
    min_sites: int = Field(default=3, ge=2)
    min_cell: int = Field(default=5, ge=1)
    site_sums: bool = False
    secure_aggregation: bool = True
    auditors: tuple[Annotated[str, Field(pattern="^[0-9a-f]{64}$")], ...] = ()
    encrypted_rows: bool = False
    epsilon_total: float | None = Field(default=None, gt=0, allow_inf_nan=False)
    epsilon_year: float | None = Field(default=None, gt=0, allow_inf_nan=False)
    delta: float = Field(default=DELTA, gt=0, le=_LARGEST_DELTA)
    trust_server_noise: bool = True
    approve: Literal["ask", "rules"] = "ask"
    until: date | None = None
    hours: str | None = None
    cpu: float = Field(default=1.0, gt=0, le=1)
    device: str | None = None
    threads: int = Field(default=1, ge=1, le=THREADS)
    line: float | None = Field(default=None, gt=0)
    contact: str = ""
    report: Statements = Statements()

    @field_validator("hours")
    @classmethod
    def _readable(cls, text: str | None) -> str | None:
        if text is not None:
            Hours.read(text)
        return text

    @field_validator("device")
    @classmethod
    def _check_device(cls, name: str | None) -> str | None:
        if name is not None and not re.fullmatch(NAMES, name):
            raise ValueError('it must be "cpu", "cuda", "cuda:N", "mps" or "auto"')
        return name

    @field_validator("line", mode="before")
    @classmethod
    def _rate(cls, value: Any) -> Any:
        return bytes_per_second(value)

    @property
    def limits_epsilon(self) -> bool:
        """Whether each message that depends on the data needs differential privacy."""
        return self.epsilon_total is not None or self.epsilon_year is not None

    @property
    def epsilon_rule(self) -> str:
        """The first limit of epsilon, as messages quote it."""
        name = "epsilon_year" if self.epsilon_total is None else "epsilon_total"
        return f"`{name} = {getattr(self, name):g}`"

    @property
    def counted(self) -> str:
        """What `min_people` counts."""
        return "people" if self.person else "rows"

    def binds_like(self, other: Rules) -> bool:
        """Return whether other rules differ at most in what they say for reports."""
        statements = {"contact", "report"}
        return self.model_dump(exclude=statements) == other.model_dump(exclude=statements)

    def allows_file(self, name: str) -> bool:
        """Return whether a file of the data folder, or all that a pattern stands for, is allowed by its name."""
        path = PurePosixPath(name)
        names = (name, str(path), *(str(each) for each in path.parents if each.name))
        patterns = [str(PurePosixPath(each)) for each in self.files]
        return not patterns or any(one == each or fnmatch.fnmatchcase(one, each) for one in names for each in patterns)


def load(path: Path) -> Rules:
    """Read a site's rules.

    Raises:
        QuorateError: if the file is missing or empty, has an unknown key or an invalid value, or allows no task.
    """
    try:
        table = parsed_toml(read_text(path))
    except FileNotFoundError as error:
        raise DataError(
            f"there is no file `{path}`", 'begin with the lines tasks = ["table"] and approve = "ask"'
        ) from error
    except tomllib.TOMLDecodeError as error:
        raise DataError(f"`{path}` is not valid TOML: {error}") from error
    table = {key: _frozen(value) for key, value in table.items()}
    try:
        return Rules.model_validate(table)
    except ValidationError as error:
        raise _explained(path, next(_ordered(error)), table) from error


def _frozen(value: Any) -> Any:
    """Return a list as a tuple, as the rules hold them."""
    return tuple(value) if isinstance(value, list) else value


def _ordered(error: ValidationError) -> Iterator[Any]:
    """Yield unknown keys first: they explain why others are missing."""
    yield from sorted(error.errors(), key=lambda each: each["type"] != "extra_forbidden")


def _explained(path: Path, first: Any, table: dict[str, Any]) -> RecipeError:
    names = [each for each in first["loc"] if isinstance(each, str)]
    key = ".".join(names)
    if first["type"] == "extra_forbidden":
        known = Rules.model_fields if len(names) == 1 else Statements.model_fields
        return RecipeError(f"`{path}` has an unknown rule `{key}`", suggestion(names[-1], known))
    if key == "tasks" and not table.get("tasks"):
        return RecipeError(f"`{path}` allows no task, so nothing could ever be trained", 'tasks = ["table"]')
    wanted = str(first["msg"]).removeprefix("Value error, ")
    return RecipeError(f"`{path}`: `{key}`: {wanted[:1].lower()}{wanted[1:]}, got {first['input']!r}"[:500])
