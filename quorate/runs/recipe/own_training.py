"""Validates a recipe whose clients train with the task's own code; see `quorate.tasks.own_training`.

Such a recipe is federated, names a user's task, and has no [optimizer]. So it can be checked without its data.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from quorate.core import registry
from quorate.core.errors import RecipeError
from quorate.core.settings import TrainingSettings

_OF_STEPS = ("epochs", "batch")
_IN_YOUR_CODE = "leave it out, and set it in your training code"
_NO_REPLAY = "recompute a client's steps, which Quorate does not know"


def without_local_steps(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return a recipe's tables without the defaults that describe Quorate's own local steps."""
    program = {key: each for key, each in tables["program"].items() if key not in _OF_STEPS}
    return {key: table for key, table in tables.items() if key != "learning_rate"} | {"program": program}


def require_possible(whole: Mapping[str, Any], settings: Mapping[str, Any], folder: Path | None = None) -> None:
    """Reject settings that the task's own training code would ignore, or whose guarantees it can't provide.

    Args:
        whole: The recipe as it was written.
        settings: Its checked tables of settings, by the names of the fields of `Recipe`.

    Raises:
        RecipeError: With the reason, and what to do instead.
    """
    for problem, hint in _find_obstacles(whole, settings, folder):
        raise RecipeError(
            f"without an [optimizer], clients train by the task's own code, and {problem}",
            f"{hint}; or let Quorate train a `Task` with a loss, and add an [optimizer]",
        )


def _find_obstacles(
    whole: Mapping[str, Any], settings: Mapping[str, Any], folder: Path | None
) -> Iterator[tuple[str, str]]:
    """Yield (problem, hint) for each setting that does not work with the task's own training code."""
    program, privacy = whole["program"], settings["privacy"]
    if privacy.example_clip_norm is not None or privacy.example_noise_multiplier:
        yield (
            "example-level privacy (DP-SGD) would have to clip each example's gradient inside that code",
            "protect whole clients by `clip_norm` and `noise_multiplier` in [privacy]",
        )
    protocol = privacy.secure_aggregation
    if (protocol.get("name") if isinstance(protocol, Mapping) else protocol) == "encrypted_proofs":
        yield f"encrypted proofs {_NO_REPLAY}", "secure_aggregation = true in [privacy]"
    if program.get("audits") or program.get("tolerance") or privacy.auditors:
        yield f"audits {_NO_REPLAY}", "leave out `audits`, `tolerance` and `auditors`, and use a robust [aggregator]"
    if settings["record"].commitments == "replies":
        yield f'`commitments = "replies"` is for audits that {_NO_REPLAY}', 'commitments = "digests" in [record]'
    name = (whole.get("algorithm") or {}).get("name")
    if name and getattr(registry.find("algorithm", name, folder), "controls_local_steps", False):
        yield f"`{name}` has to control the local steps", "use `fed_avg` with any [outer_optimizer], or `fed_per`"
    if program.get("partial"):
        yield "`partial` can't shorten that training", 'late = "buffer" in [program]'
    for key in _OF_STEPS:
        if key in program:
            yield f"`{key}` in [program] would be ignored", _IN_YOUR_CODE
    tables = {
        "learning_rate": whole.get("learning_rate") is not None,
        "training": settings["gradients"] != TrainingSettings(),
        "distance_correlation": bool(settings["distance_correlation"].weights),
    }
    for key in (key for key, is_given in tables.items() if is_given):
        yield f"[{key}] would be ignored", _IN_YOUR_CODE
