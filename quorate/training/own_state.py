"""The state that a user's training function keeps between rounds, as a tree of tensors that checkpoints can store."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from quorate.core.trees import Tree, leaf
from quorate.training.gradient import TaskError

_STRUCTURE = "structure"  # JSON, in which each container and tensor is a pair of its kind and its content


def pack_state(state: Mapping[Any, Any]) -> Tree:
    """Serialize a user's state dict as a tree of tensors: its structure as JSON, plus copies of its tensors.

    Raises:
        TaskError: If it holds an object that only pickle could store.
    """
    tensors = dict[str, Tensor]()

    def pack(value: Any, place: str) -> Any:
        """Encode a value as JSON, moving its tensors into `tensors`; `place` names the value in errors."""
        value = value.item() if isinstance(value, np.generic) else value
        if value is None or isinstance(value, bool | int | float | str):
            return value
        if isinstance(value, Tensor) and value.layout == torch.strided:
            name = str(len(tensors))
            tensors[name] = value.detach().cpu().clone(memory_format=torch.contiguous_format)
            return ["tensor", name]
        if isinstance(value, Mapping):
            pairs = [[pack(key, place), pack(each, f"{place}[{key!r}]")] for key, each in value.items()]
            return ["counter" if isinstance(value, Counter) else "dict", pairs]  # as `MultiStepLR` has one
        if isinstance(value, list | tuple):
            items = [pack(each, f"{place}[{number}]") for number, each in enumerate(value)]
            return ["list" if isinstance(value, list) else "tuple", items]
        raise TaskError(
            f"`{place}` is a `{type(value).__name__}`, which a client can't store between rounds",
            "keep dense tensors, numbers, strings, lists and dicts, such as `optimizer.state_dict()`",
        )

    if not state:
        return {}
    text = json.dumps(pack(state, "state")).encode()
    return {_STRUCTURE: torch.frombuffer(bytearray(text), dtype=torch.uint8), **tensors}


def unpack_state(tree: Tree) -> dict[Any, Any]:
    """Invert `pack_state`; the tensors are copies, so that a round can be repeated from the same tree."""

    def unpack(value: Any) -> Any:
        """Decode one JSON-encoded value, restoring its containers and tensors."""
        if not isinstance(value, list):
            return value
        kind, content = value
        if kind == "tensor":
            return leaf(tree, content).clone()
        if kind in ("list", "tuple"):
            return (list if kind == "list" else tuple)(map(unpack, content))
        entries = {unpack(key): unpack(each) for key, each in content}
        return Counter(entries) if kind == "counter" else entries

    return unpack(json.loads(leaf(tree, _STRUCTURE).numpy().tobytes())) if tree else {}
