"""Draws any key of a study's recipe from its type alone, so that a new key is attacked without an edit."""

import atexit
import copy
import functools
import importlib
import typing
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from types import NoneType, UnionType

import pytest
from pydantic import BaseModel

from quorate.core import registry, settings
from quorate.core.errors import QuorateError
from quorate.core.files import parse_toml
from quorate.federated.client import make_client
from quorate.runs.federation.handshake import load_federated_training
from quorate.runs.recipe.recipe import resolve
from quorate.tasks.columns import conditions
from quorate.tasks.columns.encoding import Feature
from tests.sites.disclosure import shortcuts
from tests.sites.disclosure.federation import FILE, format_recipe, write_table
from tests.sites.disclosure.grammar import Grammar
from tests.sites.disclosure.population import CATEGORIES, MARKS, SCALES, SITES, Person, draw_others, lay_out
from tests.sites.disclosure.rows import complete_task

_ATTEMPTS = 3


def list_keys(study):
    """Return the type of each key that a study may have, by (table, key)."""
    owners = {
        "task": registry.find("task", "table", Path()),
        "study": settings.StudySettings,
    }
    if study["program"]["name"] == "regression":
        owners["program"] = registry.find("program", "regression", Path())
    if "plan" in study:
        owners["plan"] = importlib.import_module("quorate.tasks.disclosure.tables.plan").AnalysisPlan
    return {(table, key): hint for table, owner in owners.items() for key, hint in _list_types(owner).items()}


@functools.cache
def _list_types(owner):
    if isinstance(owner, type):
        return {name: field.annotation for name, field in owner.model_fields.items()}
    hints = registry._get_hints(owner)
    given = {*registry.GIVEN, *getattr(owner, "given", ())}
    return {name: hints[name] for name in registry.settings(owner) if name not in given}


def set_any_key(chance, study, person, tables):
    """Return a study with a new value for one key of some tables; the same study if no drawn value is valid."""
    keys = {place: hint for place, hint in list_keys(study).items() if place[0] in tables}
    table, key = chance.choice(list(keys))
    for _ in range(_ATTEMPTS):
        changed = copy.deepcopy(study)
        changed[table][key] = Values(chance, study, person).draw_for_key(key, keys[table, key])
        if key != "features" and table == "task" and isinstance(changed[table][key], list):
            changed["task"].pop("features", None)  # which would name other columns
        if changed != study and is_valid(changed, person):
            return changed
    return study


def is_valid(study, person=None):
    """Return whether a study passes the analyst's own check; with a person, on made-up rows with the same columns."""
    try:
        with pytest.MonkeyPatch.context() as patch:
            shortcuts.skip_slow_work(patch)
            recipe = resolve(parse_toml(format_recipe(**study)) | {"workers": SITES}, "study", Path())
            if person is not None:
                folder, parsed = _write_made_up_table(person.mark, person.rows, person.layout)
                shortcuts.cache_parsing(patch, parsed)
                training = load_federated_training(recipe, Path(folder.name))
                _ = make_client(recipe.program, training, recipe.exchange, SITES, study=recipe.study).statistics
    except QuorateError:
        return False
    return True


@functools.cache
def _write_made_up_table(mark, rows, layout):
    """Return the folder of a table, and a cache for reading it."""
    person = Person(mark, {}, rows, "lab", layout)
    folder = TemporaryDirectory(prefix="quorate-")
    atexit.register(folder.cleanup)
    write_table(Path(folder.name, FILE), lay_out(draw_others("made up", person)[0], person))
    return folder, {}


class Values:
    """Draws values that concern one column: its name, its categories, or numbers next to the person's."""

    def __init__(self, chance, study, person):
        self._chance = chance
        self._person = person
        self._task = complete_task(study)
        self._grammar = Grammar(chance, person, person.columns)
        used = [name for name in self._task["predictors"] if name in person.columns]
        self._columns = [*person.columns, *used * 4, *MARKS[person.mark], person.secret]
        self._column = chance.choice(self._columns)

    def draw_for_key(self, key, hint):
        """Return a value of a type. Some keys have more structure than their types show."""
        chance = self._chance
        if key == "rows":
            return self._task["rows"] | {self._column: self._draw_condition()}
        if key == "features" and self._task.get("features"):
            features = copy.deepcopy(self._task["features"])
            name, field = chance.choice(list(Feature.model_fields.items()))
            chance.choice(features)[name] = self.draw(field.annotation)
            return features
        if key == "formula":
            return f"{self._task['target']} ~ age + {self._grammar.draw_term()}"
        if key.endswith("file"):
            return chance.choice([FILE, "*.csv", [FILE] * chance.choice([2, 6])])
        if key.endswith("_by") and chance.random() < 0.8:
            return chance.choice([name for name in self._columns if name in CATEGORIES])
        return self.draw(hint)

    def draw(self, hint):
        chance = self._chance
        origin = typing.get_origin(hint) or hint
        arguments = typing.get_args(hint)
        if origin is typing.Annotated:
            return self.draw(arguments[0])
        if origin is typing.Literal:
            return chance.choice(arguments)
        if origin in (typing.Union, UnionType):
            return self.draw(chance.choice([each for each in arguments if each is not NoneType]))
        if origin is typing.Any:
            return self._draw_cell()
        if origin is bool:
            return chance.random() < 0.75
        if origin is int:
            return chance.choice([0, 1, 2, 3, 3, 4, 6, 11])
        if origin is float:
            return float(chance.choice([1e-6, 0.01, 0.2, 0.5, 1e4, 1e17, chance.randint(1, 390), self._draw_number()]))
        if origin is str:
            return chance.choices([chance.choice(self._columns), str(self._draw_cell()), "patient"], [8, 1, 1])[0]
        if issubclass(origin, BaseModel):
            return {name: self.draw(field.annotation) for name, field in origin.model_fields.items()}
        if issubclass(origin, Mapping):
            return self._draw_mapping(arguments[1])
        if issubclass(origin, Sequence):
            items = [self.draw(arguments[0]) for _ in range(chance.randint(1, 4))]
            return sorted(set(items)) if arguments[0] in (str, int, float) else items
        raise NotImplementedError(f"the analyst can't draw a value of the type {hint}; extend `Values.draw`")

    def _draw_mapping(self, hint):
        """Return values by column, in which texts are mostly the column's cells; or values by cell."""
        if self._chance.random() < 0.2:
            return {str(self._draw_cell()): self.draw(hint)}
        self._columns = [str(self._draw_cell()) for _ in range(8)]
        return {self._column: self.draw(hint)}

    def _draw_number(self):
        return self._grammar.draw_constant(self._column if self._column in SCALES else "days")

    def _draw_cell(self):
        if self._column in SCALES:
            return self._draw_number()
        usual = CATEGORIES[self._column]
        return self._chance.choice([*usual, self._person.known.get(self._column, usual[0])])

    def _draw_condition(self):
        test = self._chance.choice(conditions._TESTS)
        return {test: self._chance.random() < 0.3 if test == "missing" else self._draw_cell()}
