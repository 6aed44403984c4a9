"""Reads the guarantees that federated algorithms declare; `examples/own_algorithm.py` lists their meanings."""

from __future__ import annotations

from typing import Literal


def guarantees(algorithm: object, name: Literal["sends_one_update", "trains_once", "has_provable_steps"]) -> bool:
    """Return whether an algorithm's own class declares a property on which privacy or proofs rely.

    It is not inherited, since a subclass may compute anything.
    """
    return bool(vars(type(algorithm)).get(name, False))
