"""The plain sentences with which `quorate check` and `quorate run` introduce a federated training."""

from __future__ import annotations

from quorate.federated.encrypted_proofs.checks import find_proofs
from quorate.runs.recipe.readers import _TRAFFIC
from quorate.runs.recipe.recipe import Recipe


def has_overview(recipe: Recipe) -> bool:
    """Return whether a recipe is an ordinary federated training, which the sentences of this module describe.

    With audits or encrypted proofs, data leave the clients. With personal models, there is no single model.
    """
    program = recipe.program.keywords
    if "rounds" not in program or program.get("audits"):
        return False
    if getattr(program.get("algorithm"), "has_personal_models", False):
        return False
    plan = recipe.plan(recipe.workers)
    return plan.federated and plan.trains and not plan.replicated_data and find_proofs(recipe.exchange) is None


def describe_training(recipe: Recipe) -> str:
    """Return a sentence on who trains, and for how many rounds."""
    rounds = recipe.program.keywords["rounds"]
    clients = "1 client trains" if recipe.workers == 1 else f"{recipe.workers} clients train"
    length = "1 round" if rounds == 1 else f"{rounds} rounds"
    return f"{clients} one model in {length}."


def describe_privacy(recipe: Recipe) -> str:
    """Return sentences on what the server can read of the updates, and on whether they have noise."""
    privacy = recipe.privacy
    if privacy.secure_aggregation:
        reading = "The server reads only the sum of the clients' model updates, unless it cheats or clients help it."
    else:
        reading = "The server can read each client's model update."
    if privacy.noise_multiplier or privacy.example_noise_multiplier:
        return f"{reading} The recipe adds noise for differential privacy."
    revealing = "Sums" if privacy.secure_aggregation else "Updates"
    return f"{reading} {revealing} and the model can reveal training data, since the recipe adds no noise."


def describe_start(recipe: Recipe, *, is_simulated: bool) -> list[str]:
    """Return the first lines of `quorate run`; [] if the recipe has no overview."""
    if not has_overview(recipe):
        return []
    where = "Simulating a federation" if is_simulated else "Starting a federation"
    lines = [f"{where}: {describe_training(recipe)}", describe_privacy(recipe)]
    if recipe.compares_clients:
        lines.append("After the rounds, the model is evaluated and compared with baselines, which takes extra time.")
    return [*lines, "`quorate check` estimates the time of the rounds, and lists who can read what."]


def lead_with_overview(recipe: Recipe, lines: list[tuple[str, str]], *, details: bool) -> list[tuple[str, str]]:
    """Return the (label, text) lines of `quorate check` with the overview and the forecast first.

    Args:
        details: Whether to keep two lines that otherwise make room for the overview on one screen: the number of
            clients, which the overview states, and what the network reveals, which is the same for all recipes.
    """
    if not has_overview(recipe):
        return lines
    if not details:
        omitted = [("clients", str(recipe.workers)), ("", f"network: {_TRAFFIC}")]
        lines = [each for each in lines if each not in omitted]
    first = [("what happens", describe_training(recipe)), ("privacy", describe_privacy(recipe))]
    others = []
    is_forecast = False
    for label, text in lines:
        if label:  # a line without a label continues the previous one
            is_forecast = label == "forecast"
        if is_forecast:
            first.append((label, text))
        else:
            others.append((label, text))
    return [*first, ("", "Start-up and the final evaluation take extra time."), *others]
