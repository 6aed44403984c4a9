"""Reads the guarantees that federated algorithms declare; `examples/own_algorithm.py` lists their meanings.

An algorithm sets these class attributes to True. A subclass does not inherit the first three.

- `sends_one_update`: The server uses only the mean of one update per client. This allows `clip_norm`.
- `trains_once`: A client reads its data in one local training per round. This allows DP-SGD.
- `has_provable_steps`: Clients compute as in `fed_avg`, `fed_prox` or `fed_sgd`. This allows encrypted proofs.
- `controls_local_steps`: It changes or counts the local steps, so custom training code is refused.
- `has_personal_models`: The result is not the server's model, so the diagnosis runs no experiments.
- `averages_no_models`: It does not average locally trained parameters, so there is no note on averaging LoRA factors.
"""

from __future__ import annotations

from typing import Literal


def guarantees(algorithm: object, name: Literal["sends_one_update", "trains_once", "has_provable_steps"]) -> bool:
    """Return whether an algorithm's own class declares a property on which privacy or proofs rely.

    It is not inherited, since a subclass may compute anything.
    """
    return bool(vars(type(algorithm)).get(name, False))
