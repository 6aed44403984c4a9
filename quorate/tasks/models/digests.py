"""Digests of a model's weights, which depend on the tensors and not on the files that hold them."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Collection, Iterable, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from torch import Tensor, nn

_CHUNK = 1 << 22  # numbers that are converted and hashed at once
_BUFFERS = re.compile(r"(^|\.)(position_ids|masked_bias|inv_freq)$|\.(attn|attention)\.bias$")
"""Constants that old checkpoints hold, and `transformers` neither loads nor saves."""
_OUTPUT_LAYERS = ("lm_head.weight", "embed_out.weight")
"""Weights that only some formats hold if they are tied to the embedding."""


def digest_files(paths: Iterable[Path], model_type: str = "") -> str:
    """Return the SHA-256 of the tensors in the files of a checkpoint.

    It is the same for one file and for shards, for safetensors and `torch.save`, and for the same values in a wider
    floating-point type. Only one tensor is mapped into memory at a time.

    Args:
        model_type: the type in the model's configuration, such as "bert"; checkpoints may use it as a prefix of tensor
            names.
    """
    found = dict[str, str]()
    for path in paths:
        status = path.stat()
        version = (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
        for name, digest in _digest_file(path.resolve(), path.suffix == ".safetensors", version):
            name = re.sub(rf"^(model|transformer|{re.escape(model_type)})\.", "", name)
            name = name.replace("LayerNorm.gamma", "LayerNorm.weight").replace("LayerNorm.beta", "LayerNorm.bias")
            found[name] = found.get(name, "") + digest
    for name in _OUTPUT_LAYERS:
        if list(found.values()).count(found.get(name, "")) > 1:
            del found[name]
    return digest_value({name: digest for name, digest in found.items() if not _BUFFERS.search(name)})


@lru_cache(maxsize=1024)
def _digest_file(path: Path, is_safetensors: bool, version: tuple[int, ...]) -> Sequence[tuple[str, str]]:
    """Return the name and digest of each tensor in a file; `version` invalidates the cache when the file changes."""
    if not is_safetensors:
        from transformers.modeling_utils import load_state_dict

        state = load_state_dict(str(path), weights_only=True)
        return [(name, digest_tensor(each)) for name, each in state.items() if isinstance(each, Tensor)]
    with safe_open(path, "pt") as tensors:
        names = list(tensors.keys())
    found = []
    for name in names:
        with safe_open(path, "pt") as tensors:  # closing it releases the pages that were read
            found.append((name, digest_tensor(tensors.get_tensor(name))))
    return found


def digest_frozen(model: nn.Module, trained_later: Collection[str] = ()) -> str:
    """Return the SHA-256 of the parameters of a model that are not trained; "" if it has none."""
    found = {
        name: digest_tensor(each)
        for name, each in model.named_parameters()
        if not (each.requires_grad or nn.parameter.is_lazy(each) or name in trained_later)
    }
    return digest_value(found) if found else ""


def digest_tensor(tensor: Tensor) -> str:
    """Return the SHA-256 of a tensor's shape and values."""
    digest, flat = hashlib.sha256(str(tuple(tensor.shape)).encode()), tensor.detach()
    flat = flat.dequantize() if flat.is_quantized else flat if flat.layout == torch.strided else flat.to_dense()
    for chunk in flat.reshape(-1).split(_CHUNK) if flat.numel() else ():
        values = chunk.float() if chunk.is_floating_point() and chunk.element_size() < 4 else chunk
        digest.update(values.cpu().contiguous().view(torch.uint8).numpy().data)
    return digest.hexdigest()


def digest_value(value: Any) -> str:
    """Return the SHA-256 of a JSON-serializable value."""
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()
