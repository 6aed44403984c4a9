"""`quorate check` says which settings of a federation do less than one may expect."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorate.core.prng import Rand
from quorate.runs.federation.checks.deadlines import describe_late_clients
from quorate.runs.federation.checks.description import describe_expected_effects, describe_weak_settings
from quorate.runs.recipe.readers import readers
from quorate.runs.recipe.recipe import parse, resolve
from quorate.training.training import Training
from tests.tasks.language.models import tiny


def recipe(program="", privacy="", cluster=""):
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
{privacy}
[cluster]
seconds_per_sample = 1e-4
{cluster}
"""
    return parse(text, "recipe", Path())


SECURE = "secure_aggregation = true"


@pytest.mark.parametrize(
    ("program", "privacy", "said"),
    [
        ("quorum = 2", SECURE, None),
        ("quorum = 2", f"{SECURE}\nmin_clients = 2", "each of these clients can compute the other's"),
        ("quorum = 3", SECURE, None),
        ("quorum = 2", "", None),
    ],
)
def test_settings_that_protect_less_are_named(program, privacy, said):
    found = describe_weak_settings(recipe(program, privacy))
    assert [said in each for each in found] == ([] if said is None else [True])


def test_a_round_needs_as_many_replies_as_secure_aggregation():
    summary = dict(recipe('quorum = 2\ndeadline = "10 s"', SECURE).plan(3).summary)
    assert summary["rounds"].endswith("or at least 3 after 10 s")


SLOW = '[[cluster.node]]\nranks = [1]\nuplink = "{} B/s"'


@pytest.mark.integration
def test_clients_that_miss_each_deadline_are_forecast():
    def said(program, bytes_per_second, privacy=""):
        chosen = recipe(program, privacy, SLOW.format(bytes_per_second))
        return describe_late_clients(chosen, Training(chosen.task(None), chosen.partition, 3, Rand(0)))

    d = Training((chosen := recipe()).task(None), chosen.partition, 3, Rand(0)).layout.numel
    upload = 4 * d / 9.5  # bytes per second, with which an update takes 9.5 s
    assert said('deadline = "9 s"', int(upload)).startswith("client 1 needs 9.5")
    assert '`late = "buffer"` in [program]' in said('deadline = "9 s"', int(upload))
    pairwise = 'secure_aggregation = "pairwise"'
    assert "buffer" not in said('deadline = "9 s"', int(upload), f"{pairwise}\nmin_clients = 2")
    assert said('deadline = "9 s"', int(upload), pairwise) is None  # the round waits for all three
    for program in ('deadline = "10 s"', 'deadline = "9 s"\nlate = "buffer"', ""):
        assert said(program, int(upload)) is None


def test_who_can_read_names_the_measures_of_each_client():
    assert "how well the model fits each client's data" in readers(recipe(privacy=SECURE), 3)["server"]
    assert "how well" not in readers(recipe(privacy=f"{SECURE}\n[comparison]\nclients = 0"), 3)["server"]


@pytest.mark.slow
def test_lora_averaging_and_sequence_level_privacy_get_warnings(tmp_path):
    """A mean of both factors of adapters is not exact, and DP-SGD protects sequences, not texts."""
    (tmp_path / "a.csv").write_text("text\n" + "abcdefgh\n" * 40)

    def said(algorithm="fed_avg", noise=1.0, **settings):
        task = {"name": "language_model", "file": "a.csv", "length": 16, "model": str(tiny(tmp_path / "model"))}
        tables = {"workers": 3, "task": task | settings, "algorithm": {"name": algorithm}}
        tables |= {"program": {"name": "federated", "rounds": 1, "cohort": 3}, "optimizer": {"name": "sgd", "lr": 0.1}}
        tables |= {"privacy": {"example_clip_norm": 1.0, "example_noise_multiplier": noise} if noise else {}}
        chosen = resolve(tables, "made", Path())
        found = describe_expected_effects(chosen, chosen.training(3, tmp_path))
        return ["exactly the mean" in each for each in found if "noise" not in each and "identical" not in each]

    assert said(lora={"r": 2}) == [True, False]
    assert said(lora={"r": 2}, unit="document") == [True]
    assert said(lora={"r": 2, "a": "frozen"}, noise=0) == said("fed_sgd", lora={"r": 2}, noise=0) == []
