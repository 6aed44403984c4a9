"""The private members of Accelerate that Quorate uses, which any release of Accelerate may change."""

from __future__ import annotations

import sys
from typing import Any

from quorate.core.library_versions import require_attributes


def list_prepared_schedulers(accelerator: Any) -> list[Any]:
    """Return the wrappers of the schedulers that an `Accelerator` has prepared; none for None."""
    if isinstance(accelerator, getattr(sys.modules.get("accelerate"), "Accelerator", ())):
        require_attributes("accelerate", accelerator, "_schedulers")
    return list(getattr(accelerator, "_schedulers", ()))
