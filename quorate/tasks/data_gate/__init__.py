"""The gate through which tasks read a site's data. The site's rules configure it, and no recipe does.

While `guard.guard_data` is open:

- Files are checked where they are opened (`gate`), by their real paths (`rules`).
- Tables lose their forbidden columns before anything is derived from their cells (`tables`). Readers that know no
  columns are refused for files that hold tables (`sniffing`).
- Samples carry the people, rows or files from which they come (`people`).
- Pretrained models are checked where they are loaded.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from quorate.tasks.data_gate.gate import DataGate as DataGate
from quorate.tasks.data_gate.gate import get_gate as get_gate
from quorate.tasks.data_gate.rules import DataRefused as DataRefused
from quorate.tasks.data_gate.rules import DataRules as DataRules

_UNTRAINED_MODELS = {"text": "words", "images": "cnn", "language_model": "gpt"}
"""The tasks that can load a pretrained model, each with the value of `model` for which it loads none."""


def list_pretrained_models(task_table: Mapping[str, Any]) -> list[str]:
    """Return the pretrained models that a recipe's [task] would load, without loading or importing anything."""
    task, model = str(task_table.get("name")), task_table.get("model")
    if task not in _UNTRAINED_MODELS or not isinstance(model, str) or model == _UNTRAINED_MODELS[task]:
        return []
    is_own_code = ":" in model and task != "language_model"
    return [] if is_own_code else [model]
