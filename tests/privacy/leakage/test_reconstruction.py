from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.nn import functional

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.privacy.leakage import View
from quorate.privacy.leakage.observation import Observation
from quorate.privacy.leakage.reconstruction import attacks
from quorate.tasks import Data, Task
from quorate.tasks.data.samples import Samples
from tests.privacy.leakage.known import classify, convolutional, dense, images, known, local_update, smooth
from tests.tiny import randn


def narrow():
    """A model of which no linear layer with a bias sees enough to recover an image."""
    return [nn.Flatten(), nn.Linear(64, 30, bias=False), nn.Sigmoid(), nn.Linear(30, 4)]


def findings(task, x, y, steps=100, name="client 3", **settings):
    knowledge, parameters = known(task, **settings)
    view = View("server", 0, parameters, {name: local_update(knowledge, parameters, x, y)})
    found = attacks(view, knowledge, {name: (x, y)}, Rand(0), steps)
    assert all(each.party == "server" for each in found)
    return {each.attack: each for each in found}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("layers", "attack"), [(dense, "closed form"), (convolutional, "feature inversion"), (narrow, "DLG")]
)
def test_an_image_and_its_label_are_recovered(layers, attack):
    found = findings(classify(layers), images(1, 5), torch.tensor([1]), 200)
    assert found["iDLG"].value == 100 > found["iDLG"].chance
    image = found[attack]
    assert image.target == "an image of a client"
    assert image.value > 60 > 30 > image.chance
    assert torch.allclose(image.samples[0], images(1, 5), atol=1e-3)
    assert torch.equal(image.samples[1], images(1, 5))


@pytest.mark.integration
def test_images_are_recovered_from_a_model_that_refuses_single_samples():
    task = classify(lambda: [nn.Flatten(), nn.Linear(64, 32), nn.ReLU(), nn.BatchNorm1d(32), nn.Linear(32, 4)])
    found = findings(task, images(3, 5), torch.tensor([0, 1, 2]), 10)["closed form"]
    assert found.value > found.chance


def test_rows_of_a_table_are_compared_by_their_atypical_values():
    x = torch.cat([randn(50, 3), (randn(50, 6, seed=1) > 1).float()], dim=1)
    task = classify(lambda: [nn.Linear(9, 32), nn.ReLU(), nn.Linear(32, 4)], x)
    found = findings(task, x[:1], torch.tensor([1]))["closed form"]
    assert (found.target, found.measure, found.value) == ("a row of a client", "atypical values, %", 100)
    assert found.chance < 70


@pytest.mark.integration
def test_guessing_is_scored_on_the_labels_that_are_attacked():
    y = torch.tensor([3] * 8)  # of a client that has one class of four, which are equally frequent among public samples
    found = findings(classify(dense), images(8, 5), y)["label counts from the last bias"]
    assert found.chance == 25


def test_tokens_of_a_text_are_recovered():
    x = torch.randint(200, (60, 5), generator=Rand(0).generator())
    task = classify(lambda: [nn.Embedding(200, 4), nn.Flatten(), nn.Linear(20, 4)], x)
    found = findings(task, x[:3], torch.tensor([1, 0, 2]))["embedding gradient"]
    assert found.value == 100 > found.chance


@pytest.mark.integration
def test_a_mean_of_clients_counts_as_one_client_with_all_samples():
    found = findings(classify(smooth), images(12, 5), torch.arange(12) % 4, 40, "6 clients")
    assert found["inverting gradients"].target == "an image of 6 clients"
    assert found["inverting gradients"].value < 40


def test_the_steps_of_a_mean_are_those_of_each_client():
    knowledge, parameters = known(classify(dense), batch=2)
    update = local_update(knowledge, parameters, images(4), torch.arange(4))
    view = View("server", 0, parameters, {"2 clients": update}, {"2 clients": {"samples": 8, "steps": 2}})
    seen = Observation.from_view(view, knowledge, "2 clients", 8)
    assert (seen.steps, seen.batch) == (2, 4)


@pytest.mark.integration
def test_entries_that_a_party_does_not_see_are_not_attacked():
    task, x, y = classify(narrow), images(1, 5), torch.tensor([0])  # as is guessed without the last bias
    knowledge, parameters = known(task)
    own = 64 * 30  # the first layer
    visible = (torch.arange(len(parameters)) < own).to(parameters.dtype)
    view = View("client 0", 0, parameters, {"client 3": visible * local_update(knowledge, parameters, x, y)})
    view = replace(view, visible=visible)
    (found,) = [each for each in attacks(view, knowledge, {"client 3": (x, y)}, Rand(0), 200) if each.attack == "DLG"]
    assert found.value > 30 > found.chance


@pytest.mark.integration
def test_equal_streams_give_equal_findings():
    runs = [findings(classify(smooth), images(2, 5), torch.tensor([1, 3]), 20) for _ in range(2)]
    values = [[(name, each.value, each.chance) for name, each in run.items()] for run in runs]
    assert values[0] == values[1]


def test_inputs_are_recovered_with_labels_of_plus_and_minus_one():
    x, y = randn(40, 5), torch.arange(40) % 2 * 2 - 1
    task = Task(
        lambda: nn.Sequential(nn.Linear(5, 1), nn.Flatten(0)),
        lambda output, y: -functional.logsigmoid(y * output).mean(),
        Data(x, y),
        Data(x, y),
    )
    assert findings(task, x[:1], y[:1])["closed form"].value == 100


def test_updates_that_are_not_finite_show_nothing():
    knowledge, parameters = known(classify(dense))
    view = View("server", 0, parameters, {"client 3": parameters * float("nan")})
    assert attacks(view, knowledge, {"client 3": (images(1), torch.tensor([1]))}, Rand(0)) == []


def test_samples_of_an_unknown_update_are_refused():
    knowledge, parameters = known(classify(dense))
    with pytest.raises(RecipeError, match="no update of `client 4`"):
        attacks(View("server", 0, parameters, {}), knowledge, {"client 4": (images(1), torch.tensor([1]))}, Rand(0))


class TwoInputs(nn.Linear):
    def forward(self, left, right):
        return super().forward(torch.cat([left, right], 1).tanh())


def attack_one_sample(model, data):
    """Return the findings on a step with the second sample, by attack."""
    knowledge, parameters = known(Task(model, functional.cross_entropy, data, data))
    x, y = data.take(torch.tensor([1]), Rand(0))
    objective = knowledge.layout.module
    gradient = nn.utils.parameters_to_vector(torch.autograd.grad(objective(x, y), list(objective.parameters())))
    view = View("server", 0, parameters, {"client 3": knowledge.lr * gradient})
    return {each.attack: each for each in attacks(view, knowledge, {"client 3": (x, y)}, Rand(0), 20)}


@pytest.mark.integration
def test_several_inputs_are_recovered_side_by_side():
    x = 0.3 * randn(12, 3)
    data = Samples([((row[:1], row[1:]), place % 2) for place, row in enumerate(x)])
    found = attack_one_sample(lambda: TwoInputs(3, 2), data)
    assert found["iDLG"].value == 100
    torch.testing.assert_close(found["DLG"].samples, (x[1:2], x[1:2]), atol=0.02, rtol=0)


def test_a_model_in_bfloat16_is_attacked_in_float32():
    x = randn(12, 3).bfloat16()
    found = attack_one_sample(lambda: nn.Sequential(nn.Linear(3, 2)).bfloat16(), Data(x, torch.arange(12) % 2))
    assert found["iDLG"].value == 100
    torch.testing.assert_close(found["closed form"].samples, (x[1:2].float(),) * 2, atol=0.03, rtol=0)


def test_the_label_of_tokens_with_offsets_is_recovered():
    class Bags(nn.Sequential):
        def forward(self, tokens, offsets):
            return self[1](self[0](tokens, offsets))

    def collate(rows):
        rows = torch.tensor(rows)
        return (rows.repeat_interleave(3), 3 * torch.arange(len(rows))), rows % 2

    found = attack_one_sample(lambda: Bags(nn.EmbeddingBag(12, 2), nn.Linear(2, 2)), Samples(range(12), collate))
    assert found["iDLG"].value == 100
