"""What a server requires of a client's first message."""

from __future__ import annotations

import struct
from dataclasses import replace
from pathlib import Path

import pytest

from quorate.core.version import VERSION
from quorate.engines.grpc.admission import client_facts, columns_problem, recipe_problem
from quorate.engines.grpc.protocol import PROTOCOL, Hello, OtherProtocol, read_hello
from quorate.runs.federation.agreement import column_fingerprints, fingerprints_and_limits
from quorate.runs.recipe.recipe import parse
from quorate.tasks import Data, Task


def task_of(*names):
    """Return a task whose data frame has these columns."""
    data = Data([[0.0] * len(names)], [0])
    object.__setattr__(data, "columns", list(names) or None)
    return Task(lambda: None, lambda output, y: y, data, data)


@pytest.mark.parametrize(
    ("names", "fits"),
    [(("age", "bmi"), True), (("Age ", "BMI"), True), ((), True), (("bmi", "age"), False), (("age", "crp"), False)],
)
def test_a_client_whose_table_has_other_columns_is_rejected(names, fits):
    hello = Hello(protocol=PROTOCOL, configuration={}, facts={"samples": 9.0, **column_fingerprints(task_of(*names))})
    problem = columns_problem(hello, column_fingerprints(task_of("age", "bmi")))
    assert (problem is None) == fits
    assert client_facts(hello) == {"samples": 9.0}


def recipe_of(program="", privacy=""):
    text = f"""workers = 3
[task]
name = "digits"
[program]
name = "federated"
rounds = 3
cohort = 3
{program}
[optimizer]
name = "sgd"
lr = 0.1
[privacy]
clip_norm = 1.0
noise_multiplier = 1.0
{privacy}
"""
    return parse(text, "recipe", Path())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("server", "client", "problem"),
    [
        (("", ""), ("require = {samples = 50}", "max_epsilon = 2.0\nmin_clients = 4"), None),
        (
            ("require = {samples = 20, memory = 1e9}", "max_epsilon = 8.0"),
            ("require = {samples = 30}", "max_epsilon = 3.0"),
            None,
        ),
        (
            ("require = {samples = 20}", "max_epsilon = 3.0"),
            ("", "max_epsilon = 8.0"),
            "`program.require samples` is 2 there, but at least 20 here;"
            " `privacy.max_epsilon` is 8 there, but at most 3 here",
        ),
        (("", "max_epsilon = 3.0"), ("", ""), "`privacy.max_epsilon` is without limit there, but at most 3 here"),
        (("", ""), ("batch = 3", "max_epsilon = 3.0"), "its recipe differs from the server's in `program.batch`"),
        (("", ""), ("", "delta = 1e-6"), "its recipe differs from the server's in `privacy.delta`"),
    ],
)
def test_client_limits_may_be_stricter_than_the_recipe_but_not_looser(server, client, problem):
    hello = Hello(protocol=PROTOCOL, configuration={}, facts=fingerprints_and_limits(recipe_of(*client)))
    found = recipe_problem(hello, fingerprints_and_limits(recipe_of(*server)))
    assert found is None if problem is None else found.endswith(problem)


@pytest.mark.integration
def test_each_client_decides_whether_to_leave_out_damaged_samples():
    recipe = recipe_of()
    table = {**recipe.tables["task"], "skip": True}
    client = fingerprints_and_limits(replace(recipe, tables={**recipe.tables, "task": table}))
    assert client == fingerprints_and_limits(recipe)


def test_a_later_release_is_named_even_if_its_greeting_has_other_fields():
    text = b'hello   {"protocol": 7, "configuration": {"release": "1.4.0"}, "abilities": ["new"]}'
    with pytest.raises(OtherProtocol) as caught:
        read_hello(struct.pack("<I", len(text)) + text)
    assert caught.value.problem == (
        f"it runs quorate 1.4.0 (protocol 7), but the server runs quorate {VERSION} (protocol {PROTOCOL}): install the"
        " server's version on all machines, and repeat the same command"
    )
