"""Reject federations whose [privacy] would protect nothing, or that need data which secure aggregation hides."""

from __future__ import annotations

import json
import math
import re
from contextlib import suppress
from dataclasses import fields, is_dataclass

from quorate.core.errors import RecipeError
from quorate.core.registry import component_name
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange
from quorate.federated.algorithms import Algorithm
from quorate.federated.client_selection.common.properties import selects_by
from quorate.federated.encrypted_proofs.checks import check_encrypted_proofs
from quorate.federated.private_updates import equal_weights, find_privacy
from quorate.federated.round_settings import RoundSettings
from quorate.privacy.fixed_point import FixedPoint
from quorate.privacy.secure_aggregation import MAX_WEIGHT, SecureAggregation
from quorate.privacy.secure_aggregation.encrypted_proofs import EncryptedProofs

KEY_HOLDERS = 'secure_aggregation = "key_holders" in [privacy]'


def _format_protocol_hint(protocol: SecureAggregation, hint: str | None, numbers: tuple[int, int, int]) -> str | None:
    """Rewrite a protocol's `name = value` hint as a recipe line, keeping its other settings if they remain valid."""
    match = re.fullmatch(r"(\w+) = (\d+)", hint or "")
    if match is None or not is_dataclass(protocol):
        return hint
    own = {each.name: getattr(protocol, each.name) for each in fields(protocol)}
    kept = {each.name: own[each.name] for each in fields(protocol) if own[each.name] != each.default}
    changed = {match[1]: int(match[2])}
    for settings in (kept | changed, changed):
        with suppress(RecipeError):
            type(protocol)(**settings).check(*numbers)
            break
    table = ", ".join(
        f"{name} = {json.dumps(value)}" for name, value in ({"name": component_name(protocol)} | settings).items()
    )
    return f"secure_aggregation = {{{table}}} in [privacy]"


def _check_weights(exchange: Exchange, algorithm: Algorithm) -> None:
    """Refuse an algorithm whose weights can't be known from the clients' numbers of samples before they train."""
    others = ("steps", "loss", *algorithm.tells())
    numbers = [dict.fromkeys(others, value) | {"samples": samples} for samples, value in ((10.0, 7.0), (300.0, 2.0))]
    together = equal_weights(exchange, algorithm.weights(numbers))
    before = [each | dict.fromkeys(others, 1.0) | {"loss": 0.0} for each in numbers]
    alone = [equal_weights(exchange, algorithm.weights([each]))[0] for each in before]
    if not all(map(math.isclose, together, alone)):
        raise RecipeError(
            f"the weight of a reply in `{type(algorithm).__name__}` depends on more than its own number of samples,"
            " but secure aggregation has to know all weights before clients train",
            'let `weights` use each reply\'s "samples" only',
        )


def check_privacy(
    exchange: Exchange | None, settings: RoundSettings, size: int, cohort: int, late: bool = False, key: str = "cohort"
) -> int:
    """Refuse a round that can't be protected as the recipe says.

    Args:
        size: number of clients.
        cohort: number of updates in a sum.
        late: whether a sum may hold updates of earlier rounds.
        key: the name of `cohort` in the recipe.

    Returns:
        The number of updates that a sum needs; 0 without secure aggregation.

    Raises:
        RecipeError: if the round can't be protected; the hint names settings that work.
    """
    privacy = find_privacy(exchange)
    if exchange is None or privacy is None or privacy.protocol is None:
        return 0
    protocol, least = privacy.protocol, privacy.settings.min_clients
    if cohort < least:
        more = f"`{key} = {least}` in [program]" + (f" and `workers = {least}`" if size < least else "")
        fewer = f", or `min_clients = {cohort}` in [privacy]" if cohort > 1 else ""
        raise RecipeError(f"a sum of {cohort} updates would reveal them, and `min_clients` is {least}", more + fewer)
    try:
        protocol.check(size, cohort, least)
    except RecipeError as error:
        raise RecipeError(error.problem, _format_protocol_hint(protocol, error.hint, (size, cohort, least))) from error
    if isinstance(protocol, EncryptedProofs):
        check_encrypted_proofs(protocol, privacy.settings, exchange, settings, size, late)
    FixedPoint(privacy.settings.bits, 1.0, size * MAX_WEIGHT if late else cohort)
    _check_weights(exchange, settings.algorithm)
    selection = getattr(settings.selection, "func", settings.selection)
    if selects_by(selection) == "losses":
        raise RecipeError(
            "`power_of_choice` selects clients by their losses, which secure aggregation hides",
            'name = "uniform" in [selection]',
        )
    if late and protocol.per_round:
        raise RecipeError(
            f"masks of `{component_name(protocol)}` cancel within one round only, and updates may be late", KEY_HOLDERS
        )
    if late and not isinstance(exchange.codec, Identity):
        raise RecipeError(
            f"messages of {exchange.codec} from different rounds can't be summed before they are decoded",
            "leave out [[codec]]; `bits = 16` in [privacy] halves the bytes",
        )
    return least
