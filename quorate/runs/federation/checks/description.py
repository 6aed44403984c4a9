"""Describes a federation for `quorate check`: who is left out, who can read what, and how private it is."""

from __future__ import annotations

from quorate.core.log import Notice, Problem
from quorate.core.warning_kinds import Expense, WarningText
from quorate.exchange.codecs.identity import Identity
from quorate.federated.encrypted_proofs.checks import find_proofs
from quorate.federated.round_settings import least_samples
from quorate.runs.federation.checks.deadlines import describe_late_clients
from quorate.runs.federation.checks.encrypted_proofs import describe_proofs
from quorate.runs.federation.checks.expected_privacy import describe_client_epsilon, describe_example_epsilon
from quorate.runs.federation.checks.noise_in_model import effects_of_noise
from quorate.runs.federation.checks.privacy_scope import collect_privacy_warnings, describe_scope
from quorate.runs.federation.encryption_library import describe_fallback
from quorate.runs.recipe.labels import READERS
from quorate.runs.recipe.private_defaults import predict_private_defaults
from quorate.runs.recipe.readers import readers
from quorate.runs.recipe.recipe import Recipe
from quorate.training.secret_randomness import REPEATABLE
from quorate.training.training import Training


def describe_federation(recipe: Recipe, about: str) -> list[tuple[str, str]]:
    """Return the (label, text) lines of `quorate check` on one topic: "weights", "readers" or "noise"."""
    if about == "weights" and not recipe.plan(recipe.workers).replicated_data:
        return _describe_participation_limits(recipe)
    if about == "readers":
        informed = readers(recipe, recipe.workers).items()
        lines = [("" if place else READERS, f"{who}: {what}") for place, (who, what) in enumerate(informed)]
        return lines + _describe_auditors(recipe)
    if about == "noise" and recipe.privacy.noise_multiplier > 0:
        return [("epsilon", describe_client_epsilon(recipe))]
    return []


def collect_warnings(recipe: Recipe, training: Training) -> list[tuple[str, str]]:
    """Return the (label, text) lines of `quorate check` on the effects of noise, privacy, proofs and late clients."""
    lines = [
        ("warning" if isinstance(each, Problem) else "model", each)
        for each in describe_expected_effects(recipe, training)
    ]
    if recipe.privacy.example_noise_multiplier:
        lines.append(("epsilon of an example", describe_example_epsilon(recipe, training)))
    real, _ = predict_private_defaults(recipe)
    lines += describe_scope(real, training) + describe_proofs(recipe, training)
    if late := describe_late_clients(recipe, training):
        lines.append(("late clients", late))
    return lines


def describe_expected_effects(recipe: Recipe, training: Training) -> list[str]:
    """Return notes on how the settings will affect this model, for `quorate check` and the start of a run.

    Returns:
        The notes; those that call for a change by the user are of the type `Problem`.
    """
    found, cautions = effects_of_noise(recipe, training), training.task.cautions
    if "mean" in cautions and not getattr(recipe.program.keywords.get("algorithm"), "averages_no_models", False):
        found.append(cautions["mean"])
    if "examples" in cautions and recipe.privacy.example_noise_multiplier:
        found.append(Expense(cautions["examples"]))
    is_personal = getattr(recipe.program.keywords.get("algorithm"), "has_personal_models", False)
    if is_personal and recipe.early_stopping.metric is not None:
        found.append(
            Notice("[early_stopping] selects the global model only: personal models are those of the last round")
        )
    if training.own_code is not None:
        found.append(
            "random numbers in the task's own code follow from the seed only in a simulation; real clients draw secret"
            f" ones, as privacy noise needs, so their results vary unless they set {REPEATABLE}=1"
        )
    found += _describe_encoded_statistics(recipe, training)
    return [*found, *describe_fallback(recipe), *collect_privacy_warnings(recipe, training)]


def _describe_encoded_statistics(recipe: Recipe, training: Training) -> list[str]:
    """Return a sentence if the clients' codec also changes running statistics, as in runs that began before 0.5."""
    if not recipe.rules.before_0_5:
        return []
    is_sent = training.layout.buffers and training.task.buffers.name not in ("local", "frozen")
    if not is_sent or isinstance(recipe.exchange.codec, Identity):
        return []
    return [
        "in a federation, [[codec]] also compresses the changes of running statistics, such as BatchNorm's; if it"
        " enlarges them, a variance can become negative and the test loss NaN: then use GroupNorm, or no [[codec]]"
    ]


def describe_weak_settings(recipe: Recipe) -> list[WarningText]:
    """Return warnings on secure aggregation settings that do less than one may expect, for `check` and the server."""
    privacy = recipe.privacy
    if not privacy.secure_aggregation:
        return []
    found: list[WarningText] = []
    if privacy.members is None and find_proofs(recipe.exchange) is not None:
        found.append(
            Expense(
                "across machines, clients accept the first key holder's key that the server sends,"
                " so a malicious server"
                " could send its own key and read their rows; `members` in [privacy] prevents it"
            )
        )
    if privacy.min_clients == 2:
        found.append(
            Expense(
                "with `min_clients = 2`, a sum may contain only two updates, so each of these clients can compute the"
                " other's; `min_clients = 3` in [privacy] prevents it"
            )
        )
    return found


def _describe_auditors(recipe: Recipe) -> list[tuple[str, str]]:
    """Return (label, text) lines on who audits masked updates, and on which forgeries go undetected."""
    program, auditors = recipe.program.keywords, recipe.privacy.auditors
    if not (recipe.privacy.secure_aggregation and program.get("audits")):
        return []
    named = ", ".join(f"`{each.name}`" for each in auditors or ())
    size = "none, as it is compared bit by bit"
    if tolerance := program.get("tolerance"):
        size = f"up to {100 * tolerance:g}% of its norm, plus rounding, and one quantisation step in each element"
    return [
        ("auditors", named or "one for all clients here; `quorate federation serve` needs `auditors` in [privacy]"),
        ("forgeries that pass", f"in an audited update: {size}"),
        ("", "any forgery in an update that is not drawn for an audit, or whose auditor colludes with the client"),
        (
            "",
            "any forgery in the messages with which key holders or neighbours remove the masks: these are not audited",
        ),
        ("security review", "no third party has audited this protocol or its code"),
    ]


def _describe_participation_limits(recipe: Recipe) -> list[tuple[str, str]]:
    """Return (label, text) lines on the minimum samples per client, and warnings about too small rounds."""
    least = max(1, least_samples(recipe.program.keywords.get("require")))
    lines = [("samples", f"at least {least:g} per client: an update of very few samples may reveal them")]
    smallest = recipe.program.keywords.get("quorum", recipe.program.keywords.get("buffer", 1))
    if smallest == 1 and not recipe.privacy.secure_aggregation:
        text = "a round with a single client reveals its update to everyone, as the difference between two models"
        lines.append(("warning", Expense(text)))
    return lines + [("warning", each) for each in describe_weak_settings(recipe)]
