from __future__ import annotations

import pytest
import torch

from quorate.core.errors import DataError
from quorate.core.prng import Rand
from quorate.privacy.leakage import View
from quorate.privacy.leakage.federated_membership import attacks_on_updates
from quorate.tasks import Data
from tests.privacy.leakage.memorized_task import DATA, KNOWLEDGE, MEMBERS, OTHERS, TRAINING, by_name, noisy, trained


def federation(clients, rounds):
    """Return a server's views of a federation, and its clients' data."""
    shards, parameters, views = torch.arange(100).view(clients, -1), TRAINING.initial(), []
    for number in range(rounds):
        after = [trained(parameters, shard, 2) for shard in shards]
        updates = {f"client {rank}": parameters - each for rank, each in enumerate(after)}
        views.append(View("server", number, parameters, updates))
        parameters = torch.stack(after).mean(0)
    return views, {f"client {rank}": Data(DATA.x[shard], DATA.y[shard]) for rank, shard in enumerate(shards)}


@pytest.mark.integration
def test_updates_over_rounds_reveal_whose_sample_it_is():
    views, members = federation(5, 5)
    found = by_name(attacks_on_updates(views, KNOWLEDGE, members, OTHERS, Rand(1)))
    assert found["FedMIA", "AUC"].low > 0.6
    one = attacks_on_updates(views, KNOWLEDGE, {"client 2": members["client 2"]}, OTHERS, Rand(1))
    assert {each.target for each in one} == {"membership in the data of client 2"}


@pytest.mark.integration
def test_the_mean_of_all_clients_reveals_less():
    views, members = federation(5, 5)
    apart = attacks_on_updates(views, KNOWLEDGE, members, OTHERS, Rand(1))[-1]
    means = [
        View("server", view.round, view.parameters, {"5 clients": torch.stack([*view.updates.values()]).mean(0)})
        for view in views
    ]
    together = attacks_on_updates(means, KNOWLEDGE, {"5 clients": MEMBERS}, OTHERS, Rand(1))[-1]
    assert together.value < apart.value
    assert together.attack == "loss over rounds"
    with pytest.raises(DataError, match=r"no view has an update of `client 0`.*\n.*`5 clients`"):
        attacks_on_updates(means, KNOWLEDGE, {"client 0": MEMBERS}, OTHERS, Rand(1))


@pytest.mark.integration
def test_labels_alone_reveal_no_membership():
    """Clients have one label each, and the alleged members were never used."""
    order = DATA.y[:100].argsort()
    shards, parameters, views = order.view(5, -1), TRAINING.initial(), []
    for number in range(3):
        after = [trained(parameters, shard, 2) for shard in shards]
        views.append(
            View("server", number, parameters, {str(rank): parameters - each for rank, each in enumerate(after)})
        )
        parameters = torch.stack(after).mean(0)
    fresh, alleged, used = noisy(3000, seed=9), {}, torch.zeros(3000, dtype=torch.bool)
    for rank, shard in enumerate(shards):
        chosen = []
        for label in DATA.y[shard]:
            chosen.append(int(((fresh.y == label) & ~used).nonzero()[0]))
            used[chosen[-1]] = True
        alleged[str(rank)] = Data(fresh.x[chosen], fresh.y[chosen])
    found = attacks_on_updates(views, KNOWLEDGE, alleged, Data(fresh.x[~used], fresh.y[~used]), Rand(1))[-1]
    assert found.low < 0.5 < found.high
