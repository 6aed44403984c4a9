"""A diagnosis as a run stores it."""

from __future__ import annotations

FOUND = {
    "sentence": "Accuracy is at chance: the learning rate is too small.",
    "cause": "learning_rate",
    "why": "With <lr> = 0.2, one machine reaches accuracy 0.9.",
    "hint": "lr = 0.2 in [optimizer]",
    "measure": "accuracy",
    "values": {"this run": 0.1, "a constant guess": 0.1},
    "classes": [[3, 0], [0, 4]],
    "samples": 100,
}
