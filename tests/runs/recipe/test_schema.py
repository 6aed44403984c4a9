from __future__ import annotations

from functools import partial

import pytest

from quorate.core import registry
from quorate.runs.recipe.recipe import load
from tests.commands import refusal, write_recipe

SGD = {"name": "sgd", "lr": 0.2}
SERVER = {"name": "parameter_server", "steps": 20}


@pytest.fixture
def refused(monkeypatch, capsys):
    """Run a command that must be refused; return what it wrote to standard error."""
    return partial(refusal, monkeypatch, capsys)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("changes", "says"),
    [
        (
            {"program": {"name": "synchronous_sgd", "steps": 20, "staleness": 3}},
            "program `synchronous_sgd` has no `staleness`: its workers synchronise in the same step; only parameter"
            ' servers tolerate stale workers\nhint: [program]\nname = "parameter_server"',
        ),
        (
            {"program": {"name": "gossip", "steps": 20, "servers": 2}},
            "program `gossip` has no `servers`: its workers communicate without a server\nhint: [program]\nname ="
            ' "parameter_server"',
        ),
        (
            {"program": {"name": "local_sgd", "steps": 20, "tau": 2}},
            "program `local_sgd` has no `tau`: the number of steps between two synchronisations is set in [period]\n"
            'hint: [period]\nname = "every"\ntau = 8',
        ),
        (
            {"program": SERVER | {"servers": 8, "colocated": False}},
            "8 servers of 8 ranks leave no rank to train\nhint: servers = 2, or colocated = true for servers that train"
            " as well",
        ),
        (
            {"program": SERVER | {"staleness": -1}},
            "[program] `staleness`: input should be greater than or equal to 0, got -1\nhint: staleness = 0",
        ),
    ],
)
def test_contradictory_settings_are_refused(changes, says, refused, tmp_path):
    path = write_recipe(tmp_path, {"optimizer": SGD, "workers": 8} | changes)
    assert refused("check", path) == says


@pytest.mark.integration
def test_program_specific_setting_is_accepted(monkeypatch, tmp_path):
    from tests.commands import call

    path = write_recipe(tmp_path, {"optimizer": SGD, "program": SERVER | {"staleness": 3}})
    assert call(monkeypatch, "check", path) == 0


PIPELINE = """
from quorate.programs.schedules import Schedule

async def staged(node, training, exchange, *, schedule: Schedule, steps: int = 1):
    return training.initial()
"""


@pytest.mark.integration
@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, {"name": "one_f_one_b"}),
        ({"schedule": {"name": "interleaved"}}, {"name": "interleaved", "parts": 2}),
    ],
)
def test_a_program_receives_its_pipeline_schedule(changes, expected, tmp_path):
    (tmp_path / "own.py").write_text(PIPELINE)
    recipe = load(write_recipe(tmp_path, {"program": {"name": "own.py:staged"}, "optimizer": None} | changes))
    assert recipe.tables["schedule"] == expected
    assert recipe.program.keywords["schedule"](0, 2, 2) == registry.find("schedule", expected["name"])(0, 2, 2)
