"""What a recipe gets without asking once its clients are real."""

from __future__ import annotations

import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from quorate.core.errors import RecipeError
from quorate.core.release_rules import RULES_OF_0_9
from quorate.runs import run_folder
from quorate.runs.federation import roles
from quorate.runs.federation.agreement import fingerprints
from quorate.runs.federation.run_rules import with_original_privacy
from quorate.runs.recipe.private_defaults import with_private_defaults
from quorate.runs.recipe.recipe import parse, resolve
from tests.commands import call

NOISE = {"clip_norm": 1.0, "noise_multiplier": 1.0}


def make_recipe(workers=3, program=(), **tables):
    program = {"name": "federated", "rounds": 2, **dict(program)}
    whole = {"workers": workers, "task": {"name": "digits"}, "optimizer": {"name": "sgd", "lr": 0.1}}
    return resolve(whole | {"program": program} | tables, "recipe", Path())


@pytest.mark.parametrize(
    ("workers", "privacy", "masks", "results"),
    [
        (3, {}, True, False),
        (3, NOISE, True, False),
        (3, {"results_by_client": True}, True, True),
        (3, {"secure_aggregation": "pairwise"}, "pairwise", False),
        (3, {"secure_aggregation": False}, False, None),
        (2, {}, False, None),
        (2, NOISE, False, False),
    ],
)
def test_defaults_fill_in_only_what_the_recipe_leaves_open(workers, privacy, masks, results):
    written = make_recipe(workers, privacy=privacy)
    for recipe in (written, parse(written.to_toml(), "copy", Path())):
        real = with_private_defaults(recipe)
        for each in (real, parse(real.to_toml(), "stored", Path())):
            assert (each.privacy.secure_aggregation, each.privacy.results_by_client) == (masks, results)


def test_no_key_holder_is_awaited_that_a_round_does_not_need():
    real = with_private_defaults(make_recipe(6, {"cohort": 3}))
    assert real.privacy.secure_aggregation == {"name": "key_holders", "holders": 3}


@pytest.mark.parametrize(
    "tables",
    [
        {"aggregator": {"name": "median", "f": 1}},
        {"codec": [{"name": "top_k", "ratio": 0.1}]},
        {"selection": {"name": "power_of_choice"}},
        {"program": {"cohort": 2}},
        {"privacy": NOISE | {"noise": "local"}},
    ],
)
def test_a_method_that_needs_single_updates_asks_for_the_setting(tables):
    with pytest.raises(RecipeError, match="needs single ones") as caught:
        with_private_defaults(make_recipe(5, **tables))
    assert caught.value.hint.startswith("write `secure_aggregation = false` in [privacy]")
    stated = tables | {"privacy": tables.get("privacy", {}) | {"secure_aggregation": False}}
    assert not with_private_defaults(make_recipe(5, **stated)).privacy.secure_aggregation


def test_a_validation_by_site_is_a_request_for_results_by_site():
    study = {"leave_one_site_out": True}
    privacy = with_private_defaults(make_recipe(4, study=study)).privacy
    assert privacy.secure_aggregation
    assert not privacy._keeps_results
    with pytest.raises(RecipeError, match=r"`leave_one_site_out`.*results_by_client = false"):
        make_recipe(4, study=study, privacy={"results_by_client": False})


@pytest.mark.integration
@pytest.mark.parametrize(
    ("aggregator", "says"),
    [({"name": "mean"}, "masks are on by default"), ({"name": "median", "f": 1}, "needs single ones")],
)
def test_check_says_what_real_clients_would_do(monkeypatch, capsys, tmp_path, aggregator, says):
    path = tmp_path / "recipe.toml"
    path.write_text(make_recipe(aggregator=aggregator).to_toml())
    assert call(monkeypatch, "check", path) == 0
    assert says in " ".join(capsys.readouterr().out.split())


@pytest.mark.parametrize("is_masked", [False, True])
def test_a_resumed_server_keeps_the_settings_of_its_run(monkeypatch, tmp_path, is_masked):
    monkeypatch.setattr(roles.server, "serve", lambda recipe, *others: recipe)
    began = with_private_defaults(make_recipe()) if is_masked else make_recipe()
    where = run_folder.create(tmp_path / "run", began, "federation", 3, None, {})
    assert roles.serve(make_recipe(), None, where).privacy == began.privacy
    assert roles.serve(make_recipe(), None, tmp_path / "new").privacy.secure_aggregation


def test_a_server_alone_cannot_talk_a_client_out_of_its_masks(tmp_path):
    new = with_private_defaults(make_recipe())
    old = replace(new, run_rules=RULES_OF_0_9)
    assert with_original_privacy(old, tmp_path).privacy.secure_aggregation
    folder = tmp_path / ("0" * 32)
    folder.mkdir()
    (folder / "said.jsonl").touch()
    assert not with_original_privacy(old, tmp_path).privacy.secure_aggregation
    assert with_original_privacy(new, tmp_path).privacy.secure_aggregation
    for name in ("secrets", "end.json"):  # that run has masks, or is over
        (folder / name).touch()
        assert with_original_privacy(old, tmp_path).privacy.secure_aggregation
        (folder / name).unlink()


@pytest.mark.parametrize("privacy", [{}, NOISE])
def test_stating_that_there_are_no_masks_changes_no_digest(privacy):
    silent = make_recipe(privacy=privacy)
    stated = make_recipe(privacy=privacy | {"secure_aggregation": False})
    assert tomllib.loads(stated.to_toml())["privacy"]["secure_aggregation"] is False
    assert stated.to_toml(old_names=True) == silent.to_toml(old_names=True)
    assert run_folder._hash_recipe(stated) == run_folder._hash_recipe(silent)
    assert fingerprints(stated) == fingerprints(silent)
