"""The private members of Opacus that Quorate uses, which any release of Opacus may change."""

from __future__ import annotations

from typing import Any

from quorate.core.library_versions import require_attributes


def get_wrapped_module(wrapper: Any) -> Any:
    """Return the model within a `GradSampleModule`."""
    require_attributes("opacus", wrapper, "_module")
    return wrapper._module
