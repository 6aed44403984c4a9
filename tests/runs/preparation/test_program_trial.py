"""Mistakes that would show only on real processes or after a resume are named before the run."""

import pytest
import torch

from quorate.core.checkpoint import Checkpoint
from quorate.runs.recorder import restore_rank_state
from tests.commands import call, write_recipe
from tests.runs.preparation.jittered_task import TASK


async def descend(node, training, exchange, *, steps: int, mistake: str):
    initial = training.initial()
    start, shared, own = node.restore({"parameters": initial}, {"momentum": 0 * initial})
    parameters = initial if mistake == "parameters" else shared["parameters"]
    momentum = 0 * initial if mistake == "momentum" else own["momentum"]
    for step in range(0 if mistake == "start" else start, steps):
        loss, gradient = await node.compute(training.gradient, parameters, training.batch(node.rank, step, 8))
        momentum = 0.9 * momentum + gradient
        if mistake == "random":
            momentum += torch.rand(1)
        parameters = parameters - 0.01 * await node.all_reduce(momentum if mistake == "reuse" else momentum.clone())
        node.commit(step + (mistake != "number"), loss, {"parameters": parameters}, {"momentum": momentum})
    return parameters


ERRORS = {
    "none": None,
    "parameters": "a resumed trial",
    "momentum": "a resumed trial",
    "start": "a resumed trial",
    "random": "two trials",
    "reuse": "after passing it",
    "number": "does not commit the steps",
}


@pytest.mark.slow
@pytest.mark.parametrize("mistake", ERRORS)
def test_check_names_the_mistake(mistake, tmp_path, monkeypatch, capsys):
    program = {"name": f"{__name__}:descend", "steps": 8, "mistake": mistake}
    recipe = write_recipe(tmp_path, {"workers": 3, "program": program, "optimizer": None})
    assert call(monkeypatch, "check", recipe) == (mistake != "none")
    printed = " ".join("".join(capsys.readouterr()).split())
    assert {text for text in ERRORS.values() if text and text in printed} == {ERRORS[mistake]} - {None}


@pytest.mark.integration
def test_data_with_their_own_generator_are_no_mistake_of_the_program(tmp_path, monkeypatch):
    (tmp_path / "jittered.py").write_text(TASK)
    program = {"name": f"{__name__}:descend", "steps": 8, "mistake": "none"}
    recipe = write_recipe(tmp_path, {"task": {"name": "jittered.py:task"}, "program": program, "optimizer": None})
    assert call(monkeypatch, "check", recipe) == 0


def test_an_empty_state_is_restored():
    restored = restore_rank_state(Checkpoint(2, {}, {}, []), 0, {"optimizer": {}}, {"codec": {}}, None)
    assert restored == (2, {"optimizer": {}}, {"codec": {}})
