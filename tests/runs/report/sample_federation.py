"""The run folder of a federation whose rounds have failures."""

from __future__ import annotations

import json
import random

from tests.runs.report.page_text import HOSTILE
from tests.runs.report.runs import write_run

COMPARED = {
    "measure": "accuracy",
    "rises": True,
    "tested_on": "the test data, weighted by its own label distribution",
    "notes": ["alone: client 3 failed: it diverged"],
    "federated": {"clients": 8, "mean": 0.9, "worst_decile": 0.8, "best_decile": 1.0, "deviation": 0.1},
    "alone": {"clients": 8, "mean": 0.7123, "worst_decile": 0.5, "best_decile": 0.9, "deviation": 0.1},
    "pooled": None,
}


def write_federation(folder, n=8, number=40, **facts):
    """Write a run folder of a federation in whose rounds things go wrong."""
    chance = random.Random(0)
    write_run(folder, n=n, steps=number, federated=True, program="federated", comparison=COMPARED, **facts)
    lines = []
    for i in range(1, number + 1):
        asked = sorted(chance.sample(range(n), min(n, 6)))
        refused = [{"client": asked[0], "why": HOSTILE, "hostile": True}]
        gone = [{"client": asked[1], "why": "it crashed", "hostile": False}]
        line = {"round": i, "clock_seconds": float(i), "asked": asked, "accepted": asked[3:], "refused": refused}
        lines.append(line | {"gone": gone, "late": [asked[2]], "bytes_up": 1000, "bytes_down": 3000})
    (folder / "rounds.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    values = {
        "federated": [0.9 + 0.1 * chance.random() for _ in range(n)],
        "alone": [chance.random() if i < 20 else None for i in range(n)],
        "pooled": [0.95] * n,
    }
    known = {"measure": "accuracy", "rises": True, "samples": [5] * n, "took_part": [1] * n}
    known["labels"] = [[chance.randrange(5) for _ in range(10)] for _ in range(min(n, 50))]
    (folder / "clients.json").write_text(json.dumps(known | values))
    return folder
