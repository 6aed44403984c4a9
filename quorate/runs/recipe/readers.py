"""Describes, for each party of a federation, what it learns about the clients' data."""

from __future__ import annotations

from quorate.core.settings import StudySettings
from quorate.federated.private_updates import find_privacy
from quorate.federated.statistics.catalog import trains_model
from quorate.runs.recipe.recipe import Recipe

_UPDATE = "each client's update, from which training samples may be reconstructed, its loss and number of samples"
_NOISY_UPDATE = "each client's update, with noise that hides what it is trained on, and its number of samples"
_OF_DP_SGD = "each client's update, with noise that hides single examples, and its number of samples"
_SHARED = "the training data, which each client has, and the model"
_TRAFFIC = "addresses, times and sizes of messages: connections use TLS"
MEASURES = "; after the training, how well the model fits each client's data (unless `clients = 0` in [comparison])"
_OF_SITE = "figures about each site alone, without small counts"
_WITH_AUDITOR = "the data and updates of its clients, and so the sum of the other clients' updates"
_WITH_NEIGHBORS = f"{_WITH_AUDITOR}; each of its clients also counts as a neighbour that colludes"
_MODEL = "the global model; two successive ones differ by the sum of the updates"


def readers(recipe: Recipe, clients: int) -> dict[str, str]:
    """Describe what each party of a federation learns, by party name; {} for other programs.

    Args:
        clients: the number of clients.
    """
    if not recipe.plan(clients).federated:
        return {}
    if recipe.plan(clients).replicated_data:
        return {"server, and all clients": _SHARED, "network": _TRAFFIC}
    if not trains_model(recipe.program.keywords):
        return _describe_statistics_disclosure(recipe, clients) | {
            "other clients": "the evaluated model" if recipe._evaluates_model else "each query, with its coefficients",
            "network": _TRAFFIC,
        }
    privacy = find_privacy(recipe.exchange)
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
        if sends_measures(recipe):
            found["server"] += MEASURES
    else:
        update = _NOISY_UPDATE if noise == "local" else _OF_DP_SGD if recipe.privacy.example_noise_multiplier else None
        measures = MEASURES if update is not None and sends_measures(recipe) else ""
        found = {"server, and its operators": (update or _UPDATE) + measures}
    if noise is not None:
        model = "the global model, with noise: epsilon limits what it says about a client"
    if _has_statistics(recipe):
        server = next(who for who in found if who.startswith("server"))
        found[server] += f"; for the statistics: {_describe_statistics_disclosure(recipe, clients)['server']}"
    return found | {"other clients": model, "network": _TRAFFIC}


def sends_measures(recipe: Recipe) -> bool:
    """Return whether each client tells the server how well the trained model fits its data."""
    return recipe.compares_clients and not recipe.privacy._keeps_results


def _has_statistics(recipe: Recipe) -> bool:
    """Return whether the server may query statistics after training."""
    has_noise = recipe.privacy.noise_multiplier > 0 or recipe.privacy.example_noise_multiplier > 0
    return not has_noise and (recipe.compares_clients or recipe.study != StudySettings())


def _describe_statistics_disclosure(recipe: Recipe, clients: int) -> dict[str, str]:
    """Describe what the server learns from a study's statistics, alone and in collusion with sites."""
    of_site = "" if recipe.privacy._keeps_results else f", and {_OF_SITE}"
    if not recipe.privacy.secure_aggregation:
        return {"server": f"each site's own sums over its rows, without noise{of_site}"}
    from quorate.privacy.secure_aggregation.common.complete_sums import NEIGHBORS  # needs `cryptography`

    server = f"sums over the rows of all sites, by pairwise masks and without noise{of_site}"
    if recipe.program.keywords.get("site_effects") or recipe.study.leave_one_site_out:
        server += "; with `site_effects` or `leave_one_site_out`, it can derive a site's own sums"
    helpers = "all other sites" if clients <= NEIGHBORS + 1 else f"a site's {NEIGHBORS} neighbours"
    return {"server": server, f"{helpers} with the server": "a site's own sums"}
