"""Who can read what of a federation: the parties, and what each of them learns about the clients' data."""

from __future__ import annotations

from quorate.federated.private_updates import privacy_of
from quorate.runs.recipe.recipe import Recipe

_UPDATE = "each client's update, from which training samples may be reconstructed, its loss and number of samples"
_NOISY_UPDATE = "each client's update, with noise that hides what it is trained on, and its number of samples"
_OF_DP_SGD = "each client's update, with noise that hides single examples, and its number of samples"
_SHARED = "the training data, which each client has, and the model"
_TRAFFIC = "addresses, times and sizes of messages: connections use TLS"
MEASURES = "; after the training, how well the model fits each client's data (`clients = 0` in [comparison]: not)"
_WITH_AUDITOR = "the data and updates of its clients, and so the sum of the other clients' updates"
_WITH_NEIGHBORS = f"{_WITH_AUDITOR}; each of its clients also counts as a neighbour that colludes"
_MODEL = "the global model; two successive ones differ by the sum of the updates"


def readers(recipe: Recipe, clients: int) -> dict[str, str]:
    """Return what each party of a federation learns, by its name; {} for other programs.

    Args:
        clients: their number.
    """
    if not recipe.plan(clients).federated:
        return {}
    if recipe.plan(clients).replicated_data:
        return {"server, and all clients": _SHARED, "network": _TRAFFIC}
    privacy = privacy_of(recipe.exchange)
    model, noise = _MODEL, recipe.privacy.noise if recipe.privacy.noise_multiplier else None
    if privacy is not None and privacy.protocol is not None:
        found = dict(privacy.protocol.visibility(clients))
        if noise == "distributed":
            found["server"] = f"with noise: {found['server']}"
        if recipe.privacy.min_clients == 2:
            model += ": in a round of two clients, each can compute the other's update"
        if recipe.program.keywords.get("audits"):
            found["server"] += "; whether an auditor confirms an update"
            found["a client's auditor"] = "that client's data and updates, and the global model"
            found["an auditor with the server"] = _WITH_NEIGHBORS if privacy.protocol.per_round else _WITH_AUDITOR
        if recipe.compares_clients:
            found["server"] += MEASURES
    else:
        update = _NOISY_UPDATE if noise == "local" else _OF_DP_SGD if recipe.privacy.example_noise_multiplier else None
        measures = MEASURES if update is not None and recipe.compares_clients else ""
        found = {"server, and its operators": (update or _UPDATE) + measures}
    if noise is not None:
        model = "the global model, with noise: epsilon limits what it says about a client"
    return found | {"other clients": model, "network": _TRAFFIC}
