"""What each party of a federation, and of replicated training, sees under a recipe's settings."""

from __future__ import annotations

from dataclasses import replace
from operator import mul
from pathlib import Path

import pytest

from quorate.analyses.privacy_audit.run_views import load, record_views
from quorate.core.errors import RecipeError
from quorate.runs.recipe.recipe import load as load_recipe
from quorate.runs.run import load_recipe as ready
from tests.federated.encrypted_proofs.federation import make_recipe
from tests.federated_runs import write_federated
from tests.tiny import torch


def played(folder, **changes):
    recipe = load_recipe(write_federated(folder, {"program": {"rounds": 2}} | changes))
    return record_views(recipe, load(recipe, None), lambda done, of: None)


def mean_of(view):
    """The mean of a view's updates, weighted by samples."""
    counts = {name: view.numbers[name]["samples"] for name in view.updates}
    return sum(update * (counts[name] / sum(counts.values())) for name, update in view.updates.items())


@pytest.mark.integration
def test_the_server_reads_each_update_and_another_client_the_mean(tmp_path):
    found = played(tmp_path)
    for server, peer in zip(found.server, found.peer, strict=True):
        assert len(server.updates) == 4
        assert list(peer.updates) == ["4 clients"]
        torch.testing.assert_close(mean_of(server), peer.updates["4 clients"])
        assert torch.equal(server.parameters, peer.parameters)
    assert found.network == []
    samples = {name: len(found.samples[0, name]) for name in found.server[0].updates}
    assert samples == {name: numbers["samples"] for name, numbers in found.server[0].numbers.items()}
    assert len(found.samples[0, "4 clients"]) == sum(samples.values())


@pytest.mark.integration
def test_with_secure_aggregation_the_server_reads_the_mean_only(tmp_path):
    found, plain = played(tmp_path, privacy={"secure_aggregation": True}), played(tmp_path)
    assert [list(view.updates) for view in found.server] == [["4 clients"]] * 2
    torch.testing.assert_close(found.server[0].updates["4 clients"], mean_of(plain.server[0]), atol=1e-6, rtol=0)
    assert found.server[0].numbers["4 clients"].keys() == {"samples", "steps"}


@pytest.mark.slow
def test_with_encrypted_proofs_the_server_reads_the_mean_of_the_updates_that_pass():
    attack = {"attack": {"name": "sign_flip"}, "adversary": {"ranks": [2], "knowledge": "own"}}
    recipe = make_recipe(program={"rounds": 1}, **attack)
    found = record_views(recipe, load(recipe, None), lambda done, of: None)
    ((server,), (peer,)) = found.server, found.peer
    assert list(server.updates) == ["3 clients"]
    torch.testing.assert_close(server.updates["3 clients"], peer.updates["3 clients"])
    assert not set(found.samples[0, "3 clients"].tolist()) & set(found.training.shards[2].tolist())


@pytest.mark.integration
def test_noise_of_the_server_hides_the_updates_from_other_clients_only(tmp_path):
    privacy, program = (
        {"clip_norm": 9.0, "noise_multiplier": 1.0, "ledger": "ledger.jsonl"},
        {"rounds": 1, "cohort": 12},
    )
    partition = {"alpha": 1e6}  # for nearly equal weights
    found = played(tmp_path, privacy=privacy, program=program, partition=partition)
    plain = played(tmp_path, program=program, partition=partition)
    assert found.server[0].updates.keys() == plain.server[0].updates.keys()
    for name, update in found.server[0].updates.items():
        assert torch.equal(update, plain.server[0].updates[name])
    noise = found.peer[0].updates["12 clients"] - plain.peer[0].updates["12 clients"]
    assert float(noise.std()) == pytest.approx(9 / 12, rel=0.1)
    assert not (tmp_path / "ledger.jsonl").exists()


@pytest.mark.integration
def test_codecs_limit_what_the_server_reads(tmp_path):
    found = played(tmp_path, codec=[{"name": "error_feedback"}, {"name": "top_k", "ratio": 0.01}])
    for update in found.server[0].updates.values():
        assert 0 < int((update != 0).sum()) <= 0.011 * len(update)


@pytest.mark.integration
def test_personal_layers_are_missing_in_what_the_server_reads(tmp_path):
    found = played(tmp_path, algorithm={"name": "fed_per", "personal_layers": ["2"]})
    update = found.knowledge.layout.views(next(iter(found.server[0].updates.values())))
    assert {name: bool(view.any()) for name, view in update.items()} == {
        "model.0.weight": True,
        "model.0.bias": True,
        "model.2.weight": False,
        "model.2.bias": False,
    }


@pytest.mark.slow
def test_workers_that_gather_updates_see_each_of_them():
    recipe = ready(Path("robust"), None, None)
    found = record_views(recipe, load(recipe, None), lambda done, of: None)
    assert found.peer[0].updates.keys() == found.network[0].updates.keys()


@pytest.mark.slow
def test_workers_without_a_federation_show_their_gradients_to_the_network():
    recipe = ready(Path("first_run"), None, 4)
    training = load(recipe, None)
    found = record_views(recipe, training, lambda done, of: None)
    assert found.server == []
    updates = found.network[0].updates
    assert list(updates) == [f"worker {rank}" for rank in range(4)]
    _, gradient = training.gradient(training.initial(), training.batch(2, 0, 32))
    assert torch.equal(updates["worker 2"], gradient)
    torch.testing.assert_close(found.peer[0].updates["4 workers"], sum(map(mul, updates.values(), training.weights)))


@pytest.mark.integration
@pytest.mark.parametrize(("name", "steps"), [("local_sgd", 8), ("diloco", 10), ("gossip", 1), ("parameter_server", 1)])
def test_first_messages_show_what_local_training_has_changed(name, steps):
    recipe = ready(Path(name), None, 4)
    recipe = replace(recipe, tables={**recipe.tables, "program": {**recipe.tables["program"], "steps": 12}})
    training = load(recipe, None)
    found = record_views(recipe, training, lambda done, of: None)
    chosen, parameters, state = recipe.program.keywords["optimizer"], training.initial().clone(), {}
    update = chosen.update(training.layout)
    for step in range(steps):
        _, gradient = training.gradient(parameters, training.batch(2, step, 32))
        parameters, state = update(parameters, gradient, state)
    expected = gradient if name == "parameter_server" else training.initial() - parameters
    torch.testing.assert_close(found.network[0].updates["worker 2"], expected, atol=1e-6, rtol=1e-4)
    assert found.network[0].numbers["worker 2"]["steps"] == steps
    used = torch.cat([training.batch(2, step, 32).indices for step in range(steps)]).unique()
    assert found.samples[0, "worker 2"].sort().values.equal(used)


@pytest.mark.integration
def test_neighbours_and_servers_see_single_updates_and_others_the_mean():
    def parties(name):
        recipe = ready(Path(name), None, 4)
        recipe = replace(recipe, tables={**recipe.tables, "program": {**recipe.tables["program"], "steps": 8}})
        found = record_views(recipe, load(recipe, None), lambda done, of: None)
        return {view.party: len(view.updates) for view in (*found.server, *found.peer)}

    assert parties("gossip") == {"neighbour": 4}
    assert parties("parameter_server") == {"parameter server": 4, "another worker": 1}
    assert parties("local_sgd") == {"another worker": 1}


@pytest.mark.integration
def test_the_first_of_several_parameter_servers_sees_its_range():
    recipe = ready(Path("parameter_server"), None, 4)
    program = {**recipe.tables["program"], "steps": 2, "servers": 2}
    recipe = replace(recipe, tables={**recipe.tables, "program": program})
    training = load(recipe, None)
    found = record_views(recipe, training, lambda done, of: None)
    half, whole = training.layout.numel // 2, found.network[0].updates["worker 1"]
    seen = found.server[0].updates["worker 1"]
    assert torch.equal(seen[:half], whole[:half])
    assert not seen[half:].any()
    assert found.server[0].visible.sum() == half
    assert found.network[0].visible is None


def test_other_programs_are_refused_with_those_that_can_be_audited():
    recipe = ready(Path("push_sum"), None, 4)
    with pytest.raises(RecipeError, match="`push_sum` can't be audited") as refused:
        load(recipe, None)
    assert "`gossip`" in refused.value.hint
    assert "`split_learning`" in refused.value.hint
