"""A finding of a privacy audit and the facts of its run, for tests of reports."""

from __future__ import annotations

FOUND = {
    "party": "server",
    "target": "an image of a client",
    "attack": "closed form",
    "measure": "PSNR, dB",
    "value": 96.0,
    "low": 62.0,
    "high": 130.0,
    "chance": 17.0,
    "leaks": True,
}
FACTS = {"rounds": 2, "of": 2, "accuracy": 0.9}
