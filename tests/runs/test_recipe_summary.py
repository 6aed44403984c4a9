"""What `quorate check` says of a recipe."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorate.core.errors import RecipeError
from quorate.runs.recipe.recipe import parse
from quorate.runs.recipe_summary import summary

RECIPE = """
workers = 5
[task]
name = "digits"
[program]
name = "{program}
[optimizer]
name = "sgd"
lr = 0.1
{more}
"""
FEDERATED = 'federated"\nrounds = 3\ncohort = 3'
ROBUST = '[aggregator]\nname = "trimmed_mean"\nf = 1'


def lines(program, more=""):
    recipe = parse(RECIPE.format(program=program, more=more), "tried", Path())
    return [f"{label}: {text}" for label, text in summary(recipe)]


def test_robust_aggregators_count_workers_alike():
    alike = "weights: all workers count alike, whatever their numbers of samples"
    assert alike in lines('synchronous_sgd"\nsteps = 3', ROBUST)
    assert alike not in lines('synchronous_sgd"\nsteps = 3')
    assert "weights: by number of samples" in lines(FEDERATED)


def test_the_objective_is_named():
    assert "objective: the mean loss of all samples" in lines('gossip"\nsteps = 3')
    alike = "objective: the mean of the workers' losses, whatever their numbers of samples"
    assert alike in lines('gossip"\nsteps = 3', '[training]\nobjective = "workers"')
    with pytest.raises(RecipeError, match="in a federation"):
        lines(FEDERATED, '[training]\nobjective = "workers"')


@pytest.mark.parametrize(("require", "least"), [("", 2), ("\nrequire = {samples = 20}", 20)])
def test_a_federation_s_minimum_of_samples_is_stated(require, least):
    assert f"samples: at least {least} per client: an update of very few samples may reveal them" in lines(
        FEDERATED + require
    )


def test_rounds_of_one_client_are_reported():
    note = "warning: a round with a single client reveals its update to everyone, as the difference between two models"
    assert note in lines(FEDERATED)
    assert note not in lines(FEDERATED + "\nquorum = 2")
    assert note not in lines('fed_buff"\nrounds = 3\nconcurrency = 3\nbuffer = 2')
    assert note in lines('fed_buff"\nrounds = 3\nconcurrency = 3\nbuffer = 1')


def test_the_steps_at_which_layers_are_unfrozen_are_stated():
    found = lines('synchronous_sgd"\nsteps = 30', '[unfreeze]\n"0" = 10\n2.bias = 30')
    assert "unfrozen: 0, after 10 steps" in found
    assert "unfrozen: 2.bias, after 30 steps (never: the run ends before)" in found


@pytest.mark.parametrize("noise", ["central", "local", "distributed"])
def test_the_epsilon_of_a_client_that_is_in_all_rounds_does_not_depend_on_who_adds_the_noise(noise):
    pytest.importorskip("dp_accounting")
    secure = "true" if noise == "distributed" else "false"
    more = f'[privacy]\nclip_norm = 1.0\nnoise_multiplier = 2.0\nnoise = "{noise}"\nsecure_aggregation = {secure}'
    program = FEDERATED.replace("cohort = 3", "cohort = 5")
    assert "epsilon: 3.71 after all rounds, delta = 1e-05: reasonable protection" in lines(program, more)
