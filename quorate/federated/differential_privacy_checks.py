"""Reject recipes whose noise would protect nobody, or less than the privacy accountant reports."""

from __future__ import annotations

import math

from quorate.core.errors import RecipeError
from quorate.core.registry import component_name
from quorate.core.settings import PrivacySettings
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange
from quorate.federated.algorithms import Algorithm
from quorate.federated.algorithms.common.properties import guarantees
from quorate.federated.client_selection.common.properties import selects_by
from quorate.federated.private_mean import SAMPLINGS, selection_name
from quorate.federated.private_updates import find_privacy, protects_clients
from quorate.federated.protected_updates import ProtectedUpdates
from quorate.federated.round_settings import RoundSettings
from quorate.privacy.differential.accounting import import_accounting
from quorate.privacy.differential.discrete_noise import part_deviation

_LEAST_NOISE, _MOST_NOISE = 1e-12, 1e6  # multipliers
_MOST_DEVIATION = 1e15  # of noise, whose square must fit into float32
_LEAST_DELTA = 1e-14
_CLIP = "clip_norm = 1.0 in [privacy]"


def check_differential_privacy(
    exchange: Exchange | None, settings: RoundSettings, *, over_selection: float = 0.0, late: bool = False
) -> tuple[tuple[str, str], ...]:
    """Reject [privacy] settings that contradict each other or the privacy accountant's assumptions.

    Args:
        over_selection: the program's `over_selection`.
        late: whether a sum may hold stale updates, or several updates of one client.

    Returns:
        Lines for the plan: what is protected from whom.

    Raises:
        RecipeError: if the settings are unsound; the hint names settings that work.
    """
    privacy, selection = find_privacy(exchange), selection_name(settings.selection)
    if selection == "poisson" and (not protects_clients(privacy) or late):
        raise RecipeError(
            "`poisson` selects any number of clients, maybe none, which only synchronous rounds with noise can use",
            'name = "uniform" in [selection]',
        )
    if privacy is None or exchange is None:
        return ()
    chosen = privacy.settings
    _check_numbers(chosen)
    if chosen.clip_norm is not None:
        _check_clipping(exchange, settings, chosen)
    if not chosen.noise_multiplier and not chosen.example_noise_multiplier:
        if chosen.max_epsilon is not None:
            raise RecipeError("`max_epsilon` limits nothing without noise", "noise_multiplier = 1.0 in [privacy]")
        return ()
    _check_delta(chosen, selection)
    import_accounting()
    lines = []
    if chosen.example_noise_multiplier:
        _check_example_privacy(settings)
        lines.append(("private examples", f"DP-SGD on clients, noise {chosen.example_noise_multiplier:g}"))
    if chosen.noise_multiplier:
        _check_client_privacy(settings, chosen, over_selection, late)
        lines.append(("private clients", _describe_protection(chosen, selection)))
    return tuple(lines)


def check_encoding(protected: ProtectedUpdates, terms: int) -> None:
    """Reject a secure-aggregation integer encoding that is too coarse for clipped updates and their noise.

    Args:
        terms: The number of updates in a sum, times their largest weight.

    Raises:
        RecipeError: if it is too coarse; the hint says what to change.
    """
    chosen, entries = protected.settings, len(protected.words[0])
    if not chosen.noise_multiplier or chosen.clip_norm is None:
        return
    levels = protected.encodings(terms)[0].levels
    if chosen.noise == "distributed":
        part_deviation(
            chosen.noise_multiplier, chosen.clip_norm, levels / chosen.clip_norm, entries, chosen.min_clients
        )
    elif entries > levels**2:
        raise RecipeError(
            f"with `bits` = {chosen.bits}, rounding the {entries:,} entries of an update can make it"
            f" {math.sqrt(1 + entries / 4 / levels**2):.2g} times as long as `clip_norm`, which the noise is made for",
            f"bits = {2 * chosen.bits} in [privacy]" if chosen.bits < 32 else "fewer clients in a sum",
        )


def _algorithm_name(algorithm: Algorithm) -> str:
    """Return an algorithm's name; a user's class includes its module, so that it never equals a built-in name."""
    kind = type(algorithm)
    is_built_in = kind.__module__ == f"{Algorithm.__module__}.{component_name(algorithm)}"
    return component_name(algorithm) if is_built_in else f"{component_name(algorithm)}:{kind.__name__}"


def _check_numbers(chosen: PrivacySettings) -> None:
    """Validate the noise multipliers, clip norms and `clip_quantile`, and their combinations."""
    for name, value in chosen:
        if name.endswith(("clip_norm", "noise_multiplier")) and value == math.inf:
            raise RecipeError(f"`{name}` must be a finite number; got inf", f"{name} = 1.0 in [privacy]")
        if name.endswith("noise_multiplier") and value and not _LEAST_NOISE <= value <= _MOST_NOISE:
            raise RecipeError(
                f"`{name}` must be between {_LEAST_NOISE:g} and {_MOST_NOISE:g}; got {value:g}",
                f"{name} = {PrivacySettings.model_fields[name].default or 1.0} in [privacy]",
            )
    for prefix in ("", "example_"):
        noise, clip_norm = getattr(chosen, f"{prefix}noise_multiplier"), getattr(chosen, f"{prefix}clip_norm")
        if clip_norm is not None and noise * clip_norm > _MOST_DEVIATION:
            raise RecipeError(
                f"`{prefix}noise_multiplier` times `{prefix}clip_norm` is the standard deviation of the noise, at most"
                f" {_MOST_DEVIATION:g}; got {noise:g} times {clip_norm:g}",
                f"{prefix}clip_norm = 1.0 in [privacy]",
            )
    if chosen.noise_multiplier and chosen.clip_norm is None:
        raise RecipeError(
            f"`noise_multiplier` = {chosen.noise_multiplier:g} without `clip_norm` protects nobody: one update could"
            " exceed any noise",
            _CLIP,
        )
    if chosen.example_noise_multiplier and chosen.example_clip_norm is None:
        raise RecipeError(
            f"`example_noise_multiplier` = {chosen.example_noise_multiplier:g} without `example_clip_norm` protects no"
            " example",
            "example_clip_norm = 1.0 in [privacy]",
        )
    if chosen.clip_quantile is not None and chosen.clip_norm is None:
        raise RecipeError(
            "`clip_quantile` adapts `clip_norm`, which has no initial value", "clip_norm = 0.1 in [privacy]"
        )
    if chosen.clip_quantile is not None and (chosen.noise != "central" or chosen.secure_aggregation):
        what = "secure aggregation" if chosen.secure_aggregation else f'noise = "{chosen.noise}"'
        raise RecipeError(
            f"`clip_quantile` needs the norm of each update, and a new one in each round, but {what} rules that out",
            "leave out `clip_quantile`",
        )


def _check_delta(chosen: PrivacySettings, selection: str) -> None:
    """Refuse a delta below the probability that the accountant of Poisson sampling neglects."""
    if chosen.delta < _LEAST_DELTA and (chosen.example_noise_multiplier or selection == "poisson"):
        raise RecipeError(
            f"`delta` must be at least {_LEAST_DELTA:g} for epsilon to be computed; got {chosen.delta:g}",
            "delta = 1e-8 in [privacy]",
        )


def _check_example_privacy(settings: RoundSettings) -> None:
    """Reject algorithms, selections and audits that are incompatible with example-level privacy (DP-SGD)."""
    if not guarantees(settings.algorithm, "trains_once"):
        algorithm = _algorithm_name(settings.algorithm)
        raise RecipeError(
            f"`example_clip_norm` counts the steps of one local training a round, but `{algorithm}`"
            " may train differently",
            'name = "fed_avg" in [algorithm]',
        )
    if selects_by(settings.selection) == "losses":
        raise RecipeError(
            "`power_of_choice` selects clients by their losses, which DP-SGD keeps secret because they have no noise",
            'name = "uniform" in [selection]',
        )
    if settings.audits:
        raise RecipeError(
            "`audits` can't recompute updates with random noise",
            'audits = 0; or `clip_norm` and noise = "central" in [privacy] in place of DP-SGD',
        )


def _check_clipping(exchange: Exchange, settings: RoundSettings, chosen: PrivacySettings) -> None:
    """Reject aggregators, algorithms and codecs for which `clip_norm` does not bound a client's influence."""
    if exchange.needs_individual_updates:
        raise RecipeError(
            "`clip_norm` bounds a client's influence on a mean, but not on the result of other aggregators",
            'name = "mean" in [aggregator], without [[pre_aggregator]]',
        )
    if not guarantees(settings.algorithm, "sends_one_update"):
        algorithm = _algorithm_name(settings.algorithm)
        raise RecipeError(
            f"`{algorithm}` computes more from its clients than the mean of their updates, which `clip_norm` bounds",
            'name = "fed_avg" in [algorithm]',
        )
    if chosen.secure_aggregation and not isinstance(exchange.codec, Identity):
        raise RecipeError(
            f"{exchange.codec} may lengthen clipped updates, and the server can't clip what it can't read",
            "leave out [[codec]]; `bits = 16` in [privacy] halves the bytes",
        )


def _check_client_privacy(settings: RoundSettings, chosen: PrivacySettings, over_selection: float, late: bool) -> None:
    """Reject settings that are incompatible with the chosen kind of client-level noise."""
    selection = selection_name(settings.selection)
    if selects_by(settings.selection) is not None:
        raise RecipeError(
            f"`{selection}` selects clients by their data, which reveals something that no noise hides",
            'name = "poisson" in [selection]',
        )
    if chosen.noise == "distributed" and not chosen.secure_aggregation:
        raise RecipeError(
            'noise = "distributed" gives each client a part of the noise, and only secure aggregation keeps the server'
            " from reading an update with its part alone",
            'secure_aggregation = true in [privacy], or noise = "local"',
        )
    if chosen.noise == "local" and chosen.secure_aggregation:
        raise RecipeError(
            'noise = "local" makes updates longer than secure aggregation can encode, which ends at `clip_norm`',
            'noise = "distributed" in [privacy], which needs less noise',
        )
    if settings.audits and chosen.noise in ("local", "distributed"):
        raise RecipeError(
            "`audits` can't recompute updates with random noise", 'audits = 0, or noise = "central" in [privacy]'
        )
    if late and chosen.noise in ("central", "distributed"):
        raise RecipeError(
            f'a sum with late updates may hold two updates of one client, but noise = "{chosen.noise}" protects only'
            " one",
            'noise = "tree" in [privacy], or the program `federated` with late = "drop"',
        )
    if chosen.noise == "central" and selection not in SAMPLINGS:
        raise RecipeError(
            f'noise = "central" needs clients that are selected at random, but `{selection}` selects them otherwise',
            'name = "poisson" in [selection], or noise = "tree" in [privacy]',
        )
    if selection == "poisson" and chosen.secure_aggregation:
        raise RecipeError(
            "`poisson` may select fewer clients than secure aggregation needs to reveal a sum",
            'name = "uniform" in [selection]',
        )
    if selection == "poisson" and over_selection:
        raise RecipeError(
            f"`over_selection` = {over_selection:g} would cut a round that `poisson` has drawn",
            "over_selection = 0, and a larger `cohort`",
        )


def _describe_protection(chosen: PrivacySettings, selection: str) -> str:
    """Describe for the plan from whom clients are protected, and by how much noise."""
    who = {
        "central": "from all who see the model; the server must be trusted",
        "tree": "from all who see the model; the server must be trusted",
        "distributed": "from the server, too, which reads noisy sums only",
        "local": "from the server, too, which reads noisy updates only",
    }[chosen.noise]
    noise = f"{chosen.noise} noise, {chosen.noise_multiplier:g} x clip_norm"
    if chosen.noise == "distributed":
        noise += f", of which {chosen.min_clients} clients (`min_clients`) suffice"
    if chosen.noise == "central" and selection == "uniform":
        who += '; [selection] name = "poisson" would lower epsilon'
    limit = math.inf if chosen.max_epsilon is None else chosen.max_epsilon
    return f"{who}; {noise}" + (f"; ends at epsilon = {limit:g}" if limit < math.inf else "")
