"""A site's rules: in which training runs its data may be used. Anything that they don't allow does not start."""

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
from quorate.core.files import parse_toml, read_text
from quorate.core.hours import Hours
from quorate.core.limits import THREADS
from quorate.core.quantities import bytes_per_second

LEAST_PEOPLE = 10
"""The lowest allowed `min_people`: an update based on fewer people, or rows, would reveal individuals."""
DELTA = 1e-5
"""The delta of a site whose rules name none."""
_LARGEST_DELTA = 1e-3  # a mechanism may publish this share of all rows, and still have an epsilon of 0
Names = tuple[Annotated[str, Field(min_length=1)], ...]


class RuleBroken(Forbidden):
    """A rule of the site forbids a training or a message; the text names the rule, and holds nothing of the data."""


class Statements(BaseModel):
    """A site's own statements for the report to its data protection officer; "": not provided yet.

    Args:
        organisation: name and address of the organisation that is responsible for the data (the controller).
        jointly: other jointly responsible organisations and their contacts, or "none".
        officer: the data protection officer, and how to reach this person.
        contact: who is in charge of the trainings, and how to reach this person.
        legal_basis: the legal basis for using the data.
        people: whose data they are, such as "patients since 2019".
        data: what kinds of data they are, such as "health data".
        recipients: organisations that run the server, take part, or get the model.
        countries: countries outside the EU to which anything is sent, and the safeguards there, or "none".
        keep: what is kept, and for how long.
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
    """A site's rules, from `rules.toml`; all of them apply to every training run.

    Args:
        tasks: tasks that may be trained, such as "table"; all others are refused.
        files: files in the data folder that may be read, or patterns such as "*.csv"; (): all.
        columns: columns that may be used; (): all except those in `never`.
        never: columns that must not be used.
        purposes: allowed values of the recipe's `purpose`; (): all.
        code: the SHA-256 of files with code of your own that may run; (): none.
        models: pretrained models that may be loaded, or patterns such as "google/*"; None: any.
        min_people: minimum number of people behind each message; without `person`, of rows.
        person: the column that tells people apart.
        min_sites: minimum number of sites whose updates are added up before anybody can read the sum; without secure
            aggregation, of sites in a round.
        min_cell: the smallest number of people, other than 0, behind a count, a category, a model's input, or the
            difference of two studies.
        min_pair: the smallest number of people at all sites, other than 0, who share two categories of different
            predictors in a regression; a lower `min_cell` lowers it, too.
        max_leverage: the largest share that one person may have in any combination of a model's columns; 1: any.
        people_per_term: the smallest number of people with complete rows for each term of a regression.
        max_levels: the largest number of distinct values per person of a column that is used as categories; 1: any.
        exact_counts: under a limit of epsilon, the columns that may decide which rows are used, although the server
            learns their number without noise: those of `rows`, `owner` and `group`, and a target with missing values.
        site_sums: whether the server may read or derive this site's own sums of statistics, whatever `min_cell` is, as
            it can with `site_effects`, with `leave_one_site_out`, and without secure aggregation.
        secure_aggregation: whether the server must not be able to read this site's updates.
        members: public keys of the sites with which this site takes part in secure aggregation, in any order, as
            `quorate federation key` prints them; None: the server is trusted to name them.
        auditors: public keys of the auditors that may read this site's masked updates, and tell the server whether they
            follow from its data; (): none.
        encrypted_rows: whether this site's rows may leave it encrypted, as encrypted proofs need. The server can read
            them with the help of one site, the key holder, whatever `min_sites` is.
        epsilon_total: limit of the epsilon of all that this site has sent, by its own account; None: trainings need no
            differential privacy.
        epsilon_year: limit of the epsilon of what it has sent in the last 365 days.
        delta: the delta at which these limits hold, regardless of a recipe's `delta`.
        trust_server_noise: whether to count noise that the server claims to add, which this site can't verify.
        approve: "ask": a person approves each training run; "rules": runs that satisfy the rules start automatically.
        similar_studies: "ask": a study waits for a person's approval if its `rows` are new for a table that has been
            asked about, or if it differs from earlier ones by a few people or sites; "allow": it does not.
        until: the day after which no training begins.
        hours: times of day during which this site takes part, such as "20:00-06:00"; None: always.
        cpu: maximum fraction of this machine's processors to use.
        device: the device to train on: "cpu", "cuda", "cuda:N", "mps", or "auto" for a CUDA device if there is one;
            None: the CPU. `--device` overrides it.
        threads: number of PyTorch threads for training, which may change the last bits of results. `--threads`
            overrides it.
        line: maximum bytes per second sent or received, such as "2 Mbit/s"; None: no limit.
        contact: the person responsible at this site, for its reports.
        report: the site's own statements for its data protection officer.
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
    min_pair: int = Field(default=3, ge=1)
    max_leverage: float = Field(default=0.95, ge=0.5, le=1)
    people_per_term: int = Field(default=3, ge=0)
    max_levels: float = Field(default=0.33, gt=0, le=1)
    exact_counts: Names = ()
    site_sums: bool = False
    secure_aggregation: bool = True
    members: tuple[Annotated[str, Field(pattern="^[0-9a-f]{64}$")], ...] | None = Field(default=None, min_length=1)
    auditors: tuple[Annotated[str, Field(pattern="^[0-9a-f]{64}$")], ...] = ()
    encrypted_rows: bool = False
    epsilon_total: float | None = Field(default=None, gt=0, allow_inf_nan=False)
    epsilon_year: float | None = Field(default=None, gt=0, allow_inf_nan=False)
    delta: float = Field(default=DELTA, gt=0, le=_LARGEST_DELTA)
    trust_server_noise: bool = True
    approve: Literal["ask", "rules"] = "ask"
    similar_studies: Literal["ask", "allow"] = "ask"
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
    def _check_hours(cls, text: str | None) -> str | None:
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
    def _parse_rate(cls, value: Any) -> Any:
        """Convert the setting `line`, a bandwidth, to bytes per second."""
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
        """The unit that `min_people` counts: "people" or "rows"."""
        return "people" if self.person else "rows"

    def binds_like(self, other: Rules) -> bool:
        """Return whether other rules impose the same restrictions, ignoring `contact` and `report`."""
        statements = {"contact", "report"}
        return self.model_dump(exclude=statements) == other.model_dump(exclude=statements)

    def allows_file(self, name: str) -> bool:
        """Return whether the rule `files` allows a file name, or a whole pattern, in the data folder."""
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
        table = parse_toml(read_text(path))
    except FileNotFoundError as error:
        raise DataError(
            f"there is no file `{path}`", 'begin with the lines tasks = ["table"] and approve = "ask"'
        ) from error
    except tomllib.TOMLDecodeError as error:
        raise DataError(f"`{path}` is not valid TOML: {error}") from error
    table = {key: _list_to_tuple(value) for key, value in table.items()}
    try:
        return Rules.model_validate(table)
    except ValidationError as error:
        raise _to_recipe_error(path, next(_unknown_keys_first(error)), table) from error


def _list_to_tuple(value: Any) -> Any:
    """Return a list as a tuple, as the rules hold them."""
    return tuple(value) if isinstance(value, list) else value


def _unknown_keys_first(error: ValidationError) -> Iterator[Any]:
    """Yield validation errors, those for unknown keys first, since they explain why other keys are missing."""
    yield from sorted(error.errors(), key=lambda each: each["type"] != "extra_forbidden")


def _to_recipe_error(path: Path, first: Any, table: dict[str, Any]) -> RecipeError:
    """Convert one pydantic validation error of a rules file into a `RecipeError` with a plain message."""
    names = [each for each in first["loc"] if isinstance(each, str)]
    key = ".".join(names)
    if first["type"] == "extra_forbidden":
        known = Rules.model_fields if len(names) == 1 else Statements.model_fields
        return RecipeError(f"`{path}` has an unknown rule `{key}`", suggestion(names[-1], known))
    if key == "tasks" and not table.get("tasks"):
        return RecipeError(f"`{path}` allows no task, so nothing could ever be trained", 'tasks = ["table"]')
    wanted = str(first["msg"]).removeprefix("Value error, ")
    return RecipeError(f"`{path}`: `{key}`: {wanted[:1].lower()}{wanted[1:]}, got {first['input']!r}"[:500])
