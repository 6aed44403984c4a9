"""Reads what federated algorithms declare as class attributes; `docs/federated.md` lists their meanings."""

from __future__ import annotations

from typing import Literal


def declares(
    algorithm: object, name: Literal["controls_local_steps", "has_personal_models", "averages_no_models"]
) -> bool:
    """Return whether an algorithm, or its class, has or inherits a property."""
    return bool(getattr(algorithm, name, False))


def guarantees(algorithm: object, name: Literal["sends_one_update", "trains_once", "has_provable_steps"]) -> bool:
    """Return whether an algorithm's own class declares a property on which privacy or proofs rely.

    It is not inherited, since a subclass may compute anything.
    """
    return bool(vars(type(algorithm)).get(name, False))
