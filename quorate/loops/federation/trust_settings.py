"""What secure aggregation and audits need of a run's other settings, and what they promise."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol

from quorate.core.errors import RecipeError
from quorate.core.settings import AuditorSettings
from quorate.core.terminal import escape_line
from quorate.exchange.aggregators import Aggregator
from quorate.exchange.aggregators.common.properties import is_mean
from quorate.loops.privacy.guarantee import Guarantee, count_honest
from quorate.programs.rounds.method import Weighting

FEWEST_SUMMED = 3
UNMASKED = "secure_aggregation=False"
OR_UNMASKED = f"; or pass {UNMASKED} on all workers, which lets the server read each one's updates"
"""Ends the hint for a script that can't work under masks."""
EXAMPLES = {
    "max_gain": "a number of steps, at least 1, as in max_gain=2",
    "secure_aggregation": "secure_aggregation=True",
    "members": "a list of all workers' keys, as `quorate federation key INVITATION` prints them",
    "audits": "the probability that an update is checked, as in audits=0.2",
    "auditor": 'auditor={"name": "lab", "key": KEY}, with the KEY of `quorate federation key lab.json --auditor`',
}
"""The hints for wrong values."""


class _Settings(Protocol):
    """Those of a run's settings on which its protections depend."""

    secure_aggregation: bool
    members: tuple[str, ...] | None
    audits: float
    auditor: AuditorSettings | None
    tolerance: float
    workers: int
    fragments: int
    overlap: int | None
    weighting: Weighting
    own_data: bool
    max_gain: float | None
    privacy: Guarantee | None

    @property
    def may_share(self) -> bool: ...

    @property
    def streams(self) -> bool: ...

    def build_aggregator(self, updates: int) -> Aggregator: ...


def choose_trust_defaults(settings: _Settings, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that the protections change, given a script's arguments."""
    changes: dict[str, Any] = {}
    has_masks = settings.secure_aggregation
    if settings.own_data and "secure_aggregation" not in given:
        has_masks = settings.workers >= FEWEST_SUMMED
        changes["secure_aggregation"] = has_masks
    if (has_masks or settings.audits) and given.get("codec", "int8") not in ("int8", "identity"):
        raise RecipeError(
            f"changes with the codec {given['codec']!r} can't be added under masks, or compared in an audit",
            "leave out `codec` (`downlink` still chooses that of the server's changes)"
            + ("" if settings.audits or settings.privacy else OR_UNMASKED),
        )
    if settings.secure_aggregation and "workers" not in given:
        changes["workers"] = FEWEST_SUMMED
    if settings.members is not None:
        changes["members"] = tuple(sorted(set(settings.members)))
    if settings.audits and settings.overlap is None and not settings.streams:
        changes["overlap"] = 0
    return changes


def require_valid_trust(settings: _Settings) -> None:
    """Raise a `RecipeError` if a protection can't work with the other settings."""
    if settings.members is not None and not settings.secure_aggregation:
        raise RecipeError("`members` pins the workers of secure aggregation", "add secure_aggregation=True")
    if settings.privacy is not None:
        _require_valid_privacy(settings, settings.privacy)
    if settings.secure_aggregation:
        _require_valid_masks(settings)
    if settings.audits:
        _require_valid_audits(settings)
    elif settings.auditor is not None or settings.tolerance:
        raise RecipeError("`auditor` and `tolerance` have no effect without `audits`", "add audits=0.2")


def _require_valid_privacy(settings: _Settings, privacy: Guarantee) -> None:
    if not settings.secure_aggregation or settings.workers < FEWEST_SUMMED:
        raise RecipeError(
            f"with `privacy`, each party adds only a share of the noise, which needs masks and {FEWEST_SUMMED} parties",
            "leave out `secure_aggregation`; two parties can each add the whole noise, with Opacus's `make_private`",
        )
    if not settings.own_data:
        raise RecipeError("`privacy` needs the number of this party's rows", "add samples=len(dataset)")
    if not settings.may_share:
        raise RecipeError("`privacy` adds noise to the sum of each step, which local steps don't have", 'use "auto"')
    if settings.weighting != "samples" or settings.max_gain != 1:
        name = "max_gain" if settings.weighting == "samples" else "weighting"
        raise RecipeError("with `privacy`, a step is exactly one on the pooled rows", f"leave out `{name}`")
    privacy.require_honest_party(settings.workers)


def _require_valid_masks(settings: _Settings) -> None:
    if settings.workers < FEWEST_SUMMED or (settings.members is not None and len(settings.members) < settings.workers):
        raise RecipeError(
            f"secure aggregation needs at least {FEWEST_SUMMED} `workers`, and any `members` must list them all;"
            f" `workers` is {settings.workers}",
            f"start {FEWEST_SUMMED} or more workers, and list each one's key",
        )
    if not is_mean(settings.build_aggregator(1)):
        raise RecipeError(
            "this `aggregator` or `pre_aggregator` reads each update, which secure aggregation hides",
            "leave it out (`audits` can check workers without `samples` under masks)" + OR_UNMASKED,
        )


def _require_valid_audits(settings: _Settings) -> None:
    if settings.auditor is None or settings.auditor.clients is not None:
        raise RecipeError("`audits` need one auditor for all workers", EXAMPLES["auditor"])
    if settings.streams or settings.fragments != 1 or settings.overlap != 0:
        raise RecipeError(
            "an auditor can replay only periods that begin with the server's whole model",
            'use "local_sgd" or "diloco", without `fragments` and `overlap`',
        )
    if settings.weighting != "samples":
        raise RecipeError("an auditor can't check the speeds that `weighting` needs", "leave out `weighting`")


def _describe_members(settings: _Settings) -> str:
    if settings.members is None:
        return (
            "without `members`, whoever can invite workers could add two fake ones, and subtract their updates from a"
            " sum to read a real worker's; to prevent that, pass the workers' public keys as `members`"
        )
    return (
        f"only the {len(settings.members)} `members` take part; members that collude with the server can read"
        " another member's updates"
    )


def list_uncovered(settings: _Settings, privacy: Guarantee) -> list[str]:
    """Return what epsilon does not cover."""
    exceptions = privacy.list_exceptions()
    if privacy.colluding:
        exceptions.append("a server that breaks the protocol with the help of a party")
    if settings.members is None:
        exceptions.append("a server that adds fake parties (prevented by `members`)")
    return exceptions


def _describe_privacy(settings: _Settings, privacy: Guarantee) -> list[str]:
    honest = count_honest(privacy.colluding, settings.workers)
    share = "the whole noise" if honest == 1 else f"1/{honest} of the noise's variance"
    return [
        f"differential privacy: {privacy.describe()}. Each party adds {share}, and no logged value leaves it",
        f"epsilon does not cover: {'; '.join(list_uncovered(settings, privacy))}",
    ]


def describe_protections(settings: _Settings) -> list[str]:
    """Return who can read what, and what is checked."""
    lines = []
    if settings.secure_aggregation:
        lines += [
            f"secure aggregation: the server reads only sums of at least {FEWEST_SUMMED} workers' updates, running"
            " statistics and logged values. It also reads the initial weights, and each worker's steps, times, learning"
            " rates and given batch size. All workers read the model, which can still reveal samples",
            _describe_members(settings),
            "since the server can't read single updates, it can't reject a harmful one. Each worker checks its own"
            " updates for faults, but a dishonest worker could ruin the model without being identified",
        ]
    if settings.privacy is not None:
        lines += _describe_privacy(settings, settings.privacy)
    if settings.auditor is not None:
        lines.append(
            f"the auditor `{escape_line(settings.auditor.name)}` replays each update with a probability of"
            f" {settings.audits:.3g},"
            " and reads it; the server learns only whether it is confirmed"
        )
    return lines
