"""The first lines on a federated training are true for its recipe."""

from __future__ import annotations

import pytest

from quorate.runs.federation.checks.overview import describe_start, lead_with_overview
from quorate.runs.recipe.recipe import load
from tests.commands import RECIPES


def load_federation(folder, more=""):
    path = folder / "recipe.toml"
    path.write_text(
        'workers = 4\ntask = {name = "digits"}\nprogram = {name = "federated", rounds = 20}\n'
        f'optimizer = {{name = "sgd", lr = 0.1}}\n{more}'
    )
    return load(path)


@pytest.mark.parametrize(
    ("privacy", "expected"),
    [
        ("", "can read each client's model update. Updates and the model can reveal training data"),
        ("secure_aggregation = true", "reads only the sum"),
        ("clip_norm = 1.0, noise_multiplier = 1.0", "can read each client's model update. The recipe adds noise"),
    ],
)
def test_a_run_begins_with_what_happens_and_what_the_server_reads(tmp_path, privacy, expected):
    lines = describe_start(load_federation(tmp_path, f"privacy = {{{privacy}}}"), is_simulated=True)
    assert lines[0].startswith("Simulating a federation: 4 clients train one model in 20 rounds")
    assert expected in lines[1]


def test_check_puts_the_forecast_before_the_settings_and_loses_no_line(tmp_path):
    lines = [("program", "federated"), ("forecast", "1 s"), ("", "one machine is faster"), ("energy", "1 J")]
    shown = lead_with_overview(load_federation(tmp_path), lines, details=True)
    assert [label for label, _ in shown] == ["what happens", "privacy", "forecast", "", "", "program", "energy"]
    assert set(lines) <= set(shown)


@pytest.mark.integration
def test_recipes_that_the_sentences_would_misdescribe_have_no_overview(tmp_path):
    for recipe in (load(RECIPES / "first_run.toml"), load_federation(tmp_path, 'algorithm = {name = "local_only"}')):
        assert describe_start(recipe, is_simulated=True) == []
