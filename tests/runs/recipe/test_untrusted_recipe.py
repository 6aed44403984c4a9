from __future__ import annotations

import pytest
import tomli_w
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.errors import RunError
from quorate.runs.recipe.recipe import load
from quorate.runs.recipe.untrusted_recipe import require_harmless
from tests.commands import RECIPES

READY = sorted(path for path in (RECIPES / "federated").glob("*.toml") if path.stem != "encrypted_proofs")
PLAIN = {"task": {"name": "mnist", "folder": "mnist"}, "program": {"name": "fed_buff", "rounds": 3}}


@pytest.mark.integration
@pytest.mark.parametrize("path", READY, ids=lambda path: path.stem)
def test_ready_recipes_are_harmless(path):
    require_harmless(load(path).to_toml())


@given(
    table=st.sampled_from(["task", "program", "privacy", "optimizer", "codec", "anything"]),
    value=st.sampled_from(
        [
            "/etc/passwd",
            "../secret",
            "a/../../b",
            "~/.ssh/id_rsa",
            "..\\b",
            "C:\\x",
            "os:system",
            "evil.py:part",
            "a\0b",
        ]
    ),
    deep=st.integers(0, 3),
)
def test_code_and_files_elsewhere_are_refused_wherever_they_are_named(table, value, deep):
    held = {"setting": value}
    for _ in range(deep):
        held = {"in": [held, {"key": "harmless"}]}
    with pytest.raises(RunError, match=r"code of its own|outside the data folder") as refused:
        require_harmless(tomli_w.dumps(PLAIN | {table: {**PLAIN.get(table, {}), **held}}))
    assert "--recipe FILE" in str(refused.value)


@pytest.mark.parametrize(
    ("task", "message"),
    [
        ({"name": "script", "file": "os"}, "runs code of its own: its task is a 'script'"),
        ({"name": "digits", "weights": "model.safetensors"}, "begins with parameters from a file"),
        ({"name": "nothing"}, "task is not known here"),
    ],
)
def test_tasks_that_need_files_of_the_recipe_are_refused(task, message):
    with pytest.raises(RunError, match=message):
        require_harmless(tomli_w.dumps(PLAIN | {"task": task}))


def test_malformed_recipe_is_refused():
    for text in ("a = ", "task = 3", "x = " + "[" * 5000):
        with pytest.raises(RunError):
            require_harmless(text)


def test_a_strangers_recipe_may_not_choose_an_auditor():
    with pytest.raises(RunError, match="names `auditors`"):
        require_harmless(tomli_w.dumps(PLAIN | {"privacy": {"auditors": [{"name": "lab", "key": "ab" * 32}]}}))


@pytest.mark.parametrize("protocol", ["encrypted_proofs", {"name": "encrypted_proofs"}])
def test_a_strangers_recipe_may_not_ask_for_encrypted_rows(protocol):
    with pytest.raises(RunError, match="send this client's rows"):
        require_harmless(tomli_w.dumps(PLAIN | {"privacy": {"secure_aggregation": protocol}}))
