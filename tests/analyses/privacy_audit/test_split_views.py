"""What the parties of split learning see, read from the program's own messages."""

from __future__ import annotations

import pytest
import torch

from quorate.analyses.privacy_audit.run_views import load
from quorate.core.errors import RecipeError
from tests.analyses.privacy_audit.split_runs import TASKS, played, recipe_of


@pytest.mark.integration
def test_the_server_sees_activations_and_labels_or_derivatives():
    training, found = played()
    _, batches, _ = found.split.play(2, lambda step: step == 1)
    view, indices = batches.whole
    assert torch.equal(indices, training.batch(1, 1, 32).indices)
    assert torch.equal(view.labels, training.train.y[indices])
    assert view.derivatives is None
    _, found = played(f"{TASKS}:deep_digits", last=1)
    view, indices = found.split.play(1, lambda step: True)[1].whole
    with torch.no_grad():
        expected = found.split.parts[0].differentiable_outputs(found.split.parts[0].initial, training.train.x[indices])
    torch.testing.assert_close(view.activations, expected)
    assert view.labels is None
    assert view.derivatives.shape == view.outputs.shape


@pytest.mark.integration
@pytest.mark.parametrize("parallel", [True, False])
def test_rank_0_sees_the_gradients_of_the_other_clients_layers(parallel):
    training, found = played(parallel=parallel)
    assert [list(view.updates) for view in found.peer] == [["client 1"], ["client 2"]]
    view, own = found.peer[0], found.split.parts[0].layout.numel
    _, gradient = training.gradient(view.parameters, training.batch(1, view.round, 32))
    whole = view.updates["client 1"]
    assert not whole[own:].any()
    assert view.visible.sum() == own
    if parallel:  # else the server's layers have changed, which rank 0 does not know
        torch.testing.assert_close(whole[:own], gradient[:own])


@pytest.mark.integration
def test_last_batch_activations_come_from_the_final_parameters():
    training, found = played(noise=0.0)
    view, indices = found.split.last_batches(found.parameters)
    with torch.no_grad():
        first = found.split.split(found.parameters)[0]
        expected = found.split.parts[0].differentiable_outputs(first, training.train.x[indices])
    torch.testing.assert_close(view.activations, expected)


@pytest.mark.integration
def test_a_malicious_server_s_derivatives_reach_the_clients():
    _, found = played()
    honest, forged = (
        found.split.play(3, lambda step: False, forge=forge)[0] for forge in (None, lambda seen, count: 0 * seen)
    )
    own = found.split.parts[0].layout.numel
    server = slice(own, None)
    initial = found.training.initial()
    assert torch.equal(forged[server], initial[server])
    assert not torch.equal(forged[:own], initial[:own])  # by the clients' own loss, NoPeek's
    assert not torch.equal(honest[:own], forged[:own])


def test_texts_are_refused():
    with pytest.raises(RecipeError, match="floating-point"):
        load(recipe_of(f"{TASKS}:words"), None)
