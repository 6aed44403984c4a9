"""Membership inference from the updates of a federation: does a client have this sample?

A client's update turns the global model into the client's own one. The models of the other clients of the round serve
as shadow models that were not trained on the client's samples: members are those in which the client's model is more
confident than theirs, added up over the rounds.

Source: Zhu, Li, Gu, Yao, Fan and Han, "FedMIA: an effective membership inference attack exploiting the 'all for one'
principle in federated learning", arXiv 2402.06289; its variant I, with differences in standard deviations instead of
tail probabilities, and without what the labels of a client explain.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from quorate.core.errors import DataError
from quorate.core.prng import Rand
from quorate.privacy.leakage import Finding, Knowledge, View
from quorate.privacy.leakage.membership import concatenate_samples, evaluate_membership_scores, moments
from quorate.privacy.leakage.sample_losses import adversary_training, confidence, per_sample_losses
from quorate.tasks import Data

_FEWEST = 3  # updates of other clients that can serve as shadow models


def attacks_on_updates(
    views: Sequence[View], knowledge: Knowledge, members: Mapping[str, Data], others: Data, rand: Rand
) -> list[Finding]:
    """Run membership inference on the clients' individual updates, or on their mean.

    With fewer than three other updates in a round (e.g. when only the mean is visible), there are no shadow models. The
    confidence is then compared with that of the global model before the update.

    Clients differ in their label distributions, and a model is more confident in labels that it has seen more often.
    This does not indicate membership, so the mean of each label is subtracted, and each non-member is tested against a
    client that has a member with the same label. For a single client, pass non-members with that client's label
    distribution.

    Args:
        views: one party's views, one for each round.
        knowledge: the recipe.
        members: the clients' training samples, keyed by the names of their updates.
        others: samples of the same kind that no client has.
        rand: random stream that assigns the non-members to clients.

    Returns:
        The true-positive rates at 0.1 % and at 1 % false positives, and the area under the ROC curve, over all clients.

    Raises:
        DataError: if no view has an update of these clients, or samples or parameters don't fit the model.
    """
    seen = {name for view in views for name in view.updates}
    names = [name for name in members if name in seen]
    if not names:
        raise DataError(
            f"no view has an update of {', '.join(f'`{name}`' for name in members) or 'any client'}",
            f"visible: {', '.join(f'`{name}`' for name in sorted(seen)) or 'none'}",
        )
    samples, inside = (
        concatenate_samples(*(members[name] for name in names), others),
        sum(len(members[name]) for name in names),
    )
    training = adversary_training(knowledge, samples, rand)
    owners = torch.arange(len(names)).repeat_interleave(torch.tensor([len(members[name]) for name in names]))
    owners = torch.cat([owners, _clients_with_label(samples.y[:inside], owners, others.y, rand)])
    scores, attack = torch.zeros(len(samples), dtype=torch.float64), "loss over rounds"
    for view in views:
        present = [place for place, name in enumerate(view.updates) if name in names]
        if not present:
            continue
        models = [view.parameters - update for update in view.updates.values()]
        known = torch.stack([confidence(per_sample_losses(training, model, samples)) for model in models])
        before = confidence(per_sample_losses(training, view.parameters, samples))
        for place in present:
            own, rest = owners == names.index(list(view.updates)[place]), torch.cat([known[:place], known[place + 1 :]])
            if len(rest) >= _FEWEST:
                mean, variance = moments(rest, torch.ones_like(rest, dtype=torch.bool))
                gain, attack = (known[place] - mean) / variance.sqrt(), "FedMIA"
            else:
                gain = known[place] - before
            scores[own] += _subtract_label_means(gain, samples.y)[own]
    target = "membership in a client's data" if len(names) > 1 else f"membership in the data of {names[0]}"
    return evaluate_membership_scores(attack, views[0].party, scores[owners >= 0], inside, target)


def _subtract_label_means(gain: Tensor, labels: Tensor) -> Tensor:
    """Subtract from each sample's confidence gain (n,) the mean gain of its class; no-op if targets aren't classes."""
    if labels.dim() > 1 or labels.is_floating_point():
        return gain
    _, group, count = labels.unique(return_inverse=True, return_counts=True)
    means: Tensor = gain.new_zeros(len(count)).index_add_(0, group, gain) / count
    return gain - means[group]


def _clients_with_label(labels: Tensor, owners: Tensor, others: Tensor, rand: Rand) -> Tensor:
    """Assign each non-member to the client of a random member with the same label; -1 if there is none.

    Args:
        labels: (m, ...), targets of members.
        owners: (m,), client index of each member.
        others: (n, ...), targets of the non-members; if they are not classes, any random member's client is used.
    """
    generator = rand.fold("clients").generator()
    if labels.dim() > 1 or labels.is_floating_point():
        return owners[torch.randint(len(owners), (len(others),), generator=generator)]
    found = torch.full((len(others),), -1)
    for label in others.unique():
        having, places = owners[labels == label], (others == label).nonzero()[:, 0]
        if len(having):
            found[places] = having[torch.randint(len(having), (len(places),), generator=generator)]
    return found
