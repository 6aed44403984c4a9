from __future__ import annotations

from pathlib import Path

import pytest
import torch

from quorate.core.errors import RunError
from quorate.engines.grpc.relay.members import Ranks
from quorate.runs.federation.agreement import fingerprints
from quorate.runs.federation.relayed.ranks import assign_ranks, select_client_shard, training_of_rank
from quorate.runs.recipe.recipe import parse

RECIPE = """
workers = {workers}
[task]
name = "digits"
[partition]
name = "dirichlet"
alpha = 0.5
[program]
name = "{name}"
steps = 3
{settings}
[optimizer]
name = "sgd"
lr = 0.1
{tables}
"""


def recipe(name="split_learning", workers=4, settings="", tables=""):
    return parse(RECIPE.format(name=name, workers=workers, settings=settings, tables=tables), "ranks", Path())


def test_the_server_has_the_last_rank_of_programs_with_a_server():
    assert assign_ranks(recipe()) == Ranks(3, True, frozenset({1, 2}))
    assert assign_ranks(recipe("gossip")) == Ranks(4, False, frozenset())


@pytest.mark.parametrize(
    ("given", "problem"),
    [
        (
            {"name": "parameter_server", "settings": "servers = 2\ncolocated = false"},
            "`parameter_server` has 2 servers, but a federation has",
        ),
        ({"name": "local_sgd", "tables": '[attack]\nname = "sign_flip"'}, r"\[attack\] is for workers of one machine"),
        (
            {"name": "local_sgd", "tables": '[early_stopping]\nmetric = "accuracy"'},
            r"\[early_stopping\] needs a program with rounds",
        ),
    ],
)
def test_recipes_that_a_federation_cannot_run_are_refused(given, problem):
    with pytest.raises(RunError, match=problem):
        assign_ranks(recipe(**given))


def test_a_rank_has_the_batches_of_the_simulation_though_it_knows_no_other_s_data():
    chosen = recipe()
    whole, task = chosen.training(4, None), chosen.task(None)
    shards = [select_client_shard(chosen, task, (number, 3)) for number in range(3)]
    samples = [len(shard) for shard in shards]
    for rank in range(3):
        own = training_of_rank(chosen, task, samples, rank, shards[rank])
        assert own.weights == whole.weights
        for step in (0, 50):
            assert torch.equal(own.batch(rank, step, 32).indices, whole.batch(rank, step, 32).indices)
            assert [own.batch(other, step, 32).size for other in range(3)] == [
                whole.batch(other, step, 32).size for other in range(3)
            ]
    assert len(select_client_shard(chosen, task, None)) == len(task.train)
    many = training_of_rank(chosen, task, [10**15, 1, 0])  # takes no memory
    assert [many.batch(rank, 7, 32).size for rank in range(3)] == [32, 1, 0]


@pytest.mark.integration
def test_all_settings_of_a_program_must_agree_and_its_timeouts_may_differ():
    one, other = recipe(), recipe(tables="[federation]\nabsence = 5.0")
    assert fingerprints(one) == fingerprints(other)
    assert other.federation.absence == 5.0
    assert parse(other.to_toml(), "again", Path()).federation == other.federation
    assert "[federation]" not in one.to_toml()
