"""The private members of Hugging Face's `datasets` that Quorate uses, which any of its releases may change."""

from __future__ import annotations

import sys
from typing import Any

from quorate.core.library_versions import require_attributes


def find_stream_split(data: Any) -> Any:
    """Return what `split_dataset_by_node` has noted in a stream, with its `world_size`; None for other objects."""
    if isinstance(data, getattr(sys.modules.get("datasets"), "IterableDataset", ())):
        require_attributes("datasets", data, "_distributed")
    return getattr(data, "_distributed", None)  # also of a wrapper that forwards attributes
