"""Refuses a program of statistics whose [privacy] can't protect them as it says."""

from __future__ import annotations

from quorate.core.errors import RecipeError
from quorate.exchange.exchange import Exchange
from quorate.federated.private_updates import find_privacy
from quorate.privacy.secure_aggregation.encrypted_proofs import EncryptedProofs


def check_statistics(exchange: Exchange | None, cohort: int) -> None:
    """Refuse differential privacy, proofs of training, and sums of too few sites.

    Args:
        cohort: The number of sites with which the study begins.

    Raises:
        RecipeError: With what to write.
    """
    privacy = find_privacy(exchange)
    if privacy is None:
        return
    settings = privacy.settings
    for name in ("noise_multiplier", "example_noise_multiplier", "clip_norm", "example_clip_norm"):
        if getattr(settings, name):
            raise RecipeError(
                f"[privacy] has `{name}`, but statistics are exact sums, without clipping or noise",
                'leave out differential privacy, or train a model with name = "federated" in [program], an [optimizer],'
                " and `target` and `predictors` in place of `formula`",
            )
    if isinstance(privacy.protocol, EncryptedProofs):
        raise RecipeError("encrypted proofs check a training, and statistics have none", "secure_aggregation = true")
    if privacy.protocol is not None and cohort < settings.min_clients:
        fewer = f", or `min_clients = {cohort}` in [privacy]" if cohort > 1 else ""
        raise RecipeError(
            f"a sum of {cohort} sites would reveal their parts, and `min_clients` is {settings.min_clients}",
            f"at least {settings.min_clients} sites{fewer}",
        )
