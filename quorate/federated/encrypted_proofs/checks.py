"""Refuses recipes that encrypted proofs don't support, before the run."""

from __future__ import annotations

from quorate.core.errors import RecipeError
from quorate.core.registry import component_name
from quorate.core.settings import PrivacySettings
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange
from quorate.federated.algorithms.common.properties import guarantees
from quorate.federated.private_updates import find_privacy
from quorate.federated.round_settings import RoundSettings
from quorate.privacy.secure_aggregation.encrypted_proofs import EncryptedProofs
from quorate.training.optimizer import Optimizer

_AUDITS = "or `secure_aggregation = true` in [privacy] with `audits` in [program]"
_SGD = ("lr", "momentum", "weight_decay")  # the settings that a proof describes
_NEUTRAL = ("dampening", "nesterov", "maximize")  # settings without effect if they are 0
_UNSUPPORTED = ("noise_multiplier", "example_noise_multiplier", "clip_norm", "example_clip_norm", "bits")


def check_encrypted_proofs(
    proofs: EncryptedProofs,
    privacy: PrivacySettings,
    exchange: Exchange,
    settings: RoundSettings,
    size: int,
    late: bool,
) -> None:
    """Refuse settings under which the server could not check the clients' training.

    Args:
        size: The number of clients.
        late: Whether a sum may hold updates of earlier rounds.

    Raises:
        RecipeError: With what to type instead.
    """
    if late:
        raise RecipeError(
            "encrypted proofs sum the updates of one round only, but updates may be late",
            'name = "federated" and late = "drop" in [program]',
        )
    if settings.audits:
        raise RecipeError("encrypted proofs check the uploads themselves, without `audits`", "audits = 0")
    if not guarantees(settings.algorithm, "has_provable_steps"):
        raise RecipeError(
            f"encrypted proofs can't check the clients of `{component_name(settings.algorithm)}`",
            'name = "fed_avg", "fed_prox" or "fed_sgd" in [algorithm]',
        )
    _check_optimizer(settings.optimizer)
    if not isinstance(exchange.codec, Identity):
        raise RecipeError(f"encrypted proofs can't check updates encoded by {exchange.codec}", "leave out [[codec]]")
    if not isinstance(settings.downlink, Identity):
        raise RecipeError(f"encrypted proofs need the exact model, not {settings.downlink}", "leave out [[downlink]]")
    for name in _UNSUPPORTED:
        if getattr(privacy, name) != PrivacySettings.model_fields[name].default:
            raise RecipeError(
                f"encrypted proofs check updates without noise, clipping or rounding, but [privacy] sets `{name}`",
                f"leave out `{name}`, or set `secure_aggregation = true`, which checks no update",
            )
    adversary = exchange.adversary
    if adversary is None or not (adversary.forges or adversary.deviates):
        return
    if adversary.resample_each_step or proofs.key_holder in adversary.byzantine(adversary.start, size):
        raise RecipeError(
            f"the key holder, client {proofs.key_holder}, is trusted, but may carry out the [attack]",
            "`ranks` without the key holder in [adversary], and no `resample_each_step`",
        )


def _check_optimizer(optimizer: Optimizer) -> None:
    """Raise `RecipeError` unless the optimizer is SGD with only settings that encrypted proofs can check."""
    hint = f'name = "sgd" in [optimizer], with `lr`, `momentum` and `weight_decay` only; {_AUDITS}'
    if type(optimizer) is not Optimizer or optimizer.name.lower() != "sgd":
        raise RecipeError(f"encrypted proofs check steps of SGD, not of `{optimizer.name}`", hint)
    others = [
        name for name, value in optimizer.settings.items() if name not in _SGD and (value or name not in _NEUTRAL)
    ]
    if optimizer.clip_norm is not None or others:
        raise RecipeError(f"encrypted proofs can't check SGD with `{others[0] if others else 'clip_norm'}`", hint)


def find_proofs(exchange: Exchange | None) -> EncryptedProofs | None:
    """Return the settings of a recipe's encrypted proofs; None if it has none."""
    privacy = find_privacy(exchange)
    return privacy.protocol if privacy is not None and isinstance(privacy.protocol, EncryptedProofs) else None


def require_all_steps(exchange: Exchange | None, partial: bool) -> None:
    """Reject encrypted proofs if slow clients may do fewer local steps (`partial`)."""
    if partial and find_proofs(exchange) is not None:
        raise RecipeError("encrypted proofs check all local steps, but slow clients may do fewer", "partial = false")
