"""The analyst draws every key of a recipe and every part of a formula, also those that it has never heard of."""

import contextlib
import random
from typing import Literal

import pytest

from quorate.core import settings
from quorate.core.errors import RecipeError
from quorate.tasks.formula import atoms, terms
from quorate.tasks.formula.parsing import parse_formula
from tests.sites.disclosure import schema
from tests.sites.disclosure.grammar import Grammar
from tests.sites.disclosure.population import draw_person

PERSON = draw_person(random.Random(0))
STUDY = {"task": {"target": "lab", "predictors": ["age"]}, "program": {"name": "regression"}, "study": {}}


def test_new_keys_are_drawn_without_an_edit(monkeypatch):
    class Extended(settings.StudySettings):
        weights: str = ""
        trim: tuple[Literal["low", "high"], ...] | None = None

    monkeypatch.setattr(settings, "StudySettings", Extended)
    monkeypatch.setattr(schema, "is_valid", lambda study, person: True)
    drawn = [schema.set_any_key(random.Random(seed), STUDY, PERSON, ["study"])["study"] for seed in range(200)]
    assert {key for each in drawn for key in each} == set(Extended.model_fields)
    assert {"weights": "age"} in drawn
    assert {side for each in drawn for side in each.get("trim", ())} == {"low", "high"}


def test_every_key_has_a_type_that_can_be_drawn():
    keys = schema.list_keys(STUDY | {"plan": {}})
    assert {("task", "entry"), ("program", "ties"), ("study", "risk_at"), ("plan", "subgroups")} <= keys.keys()
    for (_, key), hint in keys.items():
        for seed in range(5):
            assert schema.Values(random.Random(seed), STUDY, PERSON).draw_for_key(key, hint) is not None


def test_new_functions_and_calls_are_drawn_without_an_edit(monkeypatch):
    monkeypatch.setitem(terms.FUNCTIONS, "floor", None)
    monkeypatch.setitem(terms.ARITHMETIC, "Mod", None)
    monkeypatch.setitem(atoms.CALLS, "clip", ("x", "at"))
    grammar = Grammar(random.Random(0), PERSON, PERSON.columns, is_modest=False)
    text = " ".join(grammar.draw_term() for _ in range(300))
    assert all(f"{name}(" in text for name in (*terms.FUNCTIONS, *atoms.CALLS))
    assert " % " in text
    assert str(PERSON.known["age"]) in text


@pytest.mark.parametrize("name", atoms.CALLS)
def test_parser_accepts_a_draw_of_each_call(name):
    grammar = Grammar(random.Random(0), PERSON, PERSON.columns)
    for _ in range(50):
        with contextlib.suppress(RecipeError):
            parse_formula(f"lab ~ visits + {grammar.draw_call(name, 'age')}")
            return
    pytest.fail(f"teach `Grammar` the arguments of {name}()")
