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
from pathlib import Path
from typing import Any

from quorate.tasks.common.properties import find_properties
from quorate.tasks.data_gate.gate import DataGate as DataGate
from quorate.tasks.data_gate.gate import get_gate as get_gate
from quorate.tasks.data_gate.rules import DataRefused as DataRefused
from quorate.tasks.data_gate.rules import DataRules as DataRules


def list_pretrained_models(task_table: Mapping[str, Any], folder: Path | None = None) -> list[str]:
    """Return the pretrained models that a recipe's [task] would load, without loading them.

    Args:
        folder: The folder of a recipe whose code may run; None: a user's task is not imported, and lists none.
    """
    properties = find_properties(task_table.get("name"), folder)
    model = task_table.get("model")
    if properties.untrained_model in (None, model) or not isinstance(model, str):
        return []
    if ":" in model and not properties.generates_text:  # the user's own function
        return []
    return [model]
