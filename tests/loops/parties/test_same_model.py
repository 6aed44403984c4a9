"""Parties whose models differ, or who keep a layer personal, on both transports."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch
from torch import nn

import quorate
from quorate.core.errors import QuorateError, RunError
from tests.integrations.launch import require_cases_pass
from tests.loops.federation.virtual import World
from tests.loops.parties.personal import ROWS, make_rows, train

MANUAL = Path(__file__).parents[3] / "docs/details/parties.md"


@pytest.fixture
def world(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    return World(monkeypatch)


def start(world, **of_second):
    def run(machine, **settings):
        return train(machine.number, workers=2, sampler=[], scaler=[], **settings)

    is_personal = of_second.pop("is_personal", True)
    world.start(run, 0, is_personal=is_personal)
    world.start(run, 1, is_personal=is_personal, **of_second)


def test_the_personal_heads_of_the_manual_serve_parties_with_opposite_labels(world):
    code = re.search(r"### Keep a layer personal.*?```python\n(.*?)```", MANUAL.read_text(), re.DOTALL)[1]

    def run(machine, federation):
        x, y = make_rows(machine.number)
        names = {"torch": torch, "nn": nn, "quorate": quorate, "invitation": federation, "rows": ROWS}
        names |= {"classes": 2 + machine.number, "loader": list(zip(x.split(16), y.split(16), strict=True))}
        torch.manual_seed(0)
        exec(code, names)
        return (names["head"](names["body"](x)).argmax(1) == y).float().mean(), names["body"][0].weight

    for party in range(2):
        world.start(run, party)
    (first, body), (second, other_body) = world.run()
    assert min(first, second) > 0.9
    assert body.equal(other_body)


def test_a_head_in_the_optimizer_of_the_body_is_refused(world):
    start(world, is_personal=False)
    with pytest.raises(
        QuorateError, match=r"(?s)2 parameters of the shapes \[2, 8\], \[2\] outside .* second optimizer"
    ):
        world.run()


def test_a_head_in_the_optimizer_of_the_body_is_shared_if_that_is_accepted(world):
    start(world, is_personal=False)
    world.accepted.add("shared parameters")
    (first, _), (second, _) = world.run()
    assert min(first, second) < 0.7


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"activation": nn.Tanh}, "the activation tanh before `2`, where the run has relu; build the same model"),
        (
            {"prepare": lambda body: body[0].requires_grad_(False)},
            "does not train `0.weight`, `0.bias`, .*requires_grad",
        ),
    ],
)
def test_a_party_with_another_model_is_refused_before_any_step(world, change, text):
    start(world, **change)
    with pytest.raises(RunError, match=text):
        world.run()
    assert not world.rounds


@pytest.mark.processes
@pytest.mark.integration
def test_ranks_compare_their_models(tmp_path):
    require_cases_pass("same_model_cases", tmp_path, package="loops.parties", ranks=2)
