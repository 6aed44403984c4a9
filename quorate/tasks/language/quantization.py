"""The frozen linear layers of a pretrained model in 4 bits, by `bitsandbytes`.

The layers and their values are those of `BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")` in
`transformers`. The layers of `bitsandbytes` themselves are not used: they don't support `torch.vmap`, and on some CPUs
an evaluation repacks their weights into a form that has no gradient.

Source: Dettmers, Pagnoni, Holtzman and Zettlemoyer, "QLoRA: efficient finetuning of quantized LLMs", NeurIPS 2023,
section 3.
"""

from __future__ import annotations

import ctypes
import logging
import mmap
import sys
import threading
from collections import Counter
from dataclasses import dataclass
from functools import cache
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor, nn

from quorate.core import extras
from quorate.core.errors import RecipeError
from quorate.tasks.models.frozen_weights import wrap_encoded

Quantization = Literal["none", "nf4"]

_BLOCK = 64  # numbers that share a scale
_AT_ONCE = 1 << 18  # numbers that are converted at once, a multiple of `_BLOCK`; each takes up to 20 bytes meanwhile
_buffers = threading.local()


@dataclass(frozen=True)
class NormalFloat4:
    """Values quantised to the 4-bit NormalFloat format; see `quorate.tasks.models.frozen_weights.Encoded`.

    Args:
        tensor: (n / 2,), uint8, with two values in each byte; n is a multiple of the block size.
        scales: (n / block size,), the largest absolute value of each block.
    """

    tensor: Tensor
    scales: Tensor

    @classmethod
    def encode(cls, values: Tensor) -> NormalFloat4:
        """Quantise values (n,) to NF4, padding the last block with zeros."""
        blocks = -(-len(values) // _BLOCK)
        made = cls(
            values.new_empty(blocks * _BLOCK // 2, dtype=torch.uint8), values.new_empty(blocks, dtype=torch.float32)
        )
        if values.is_meta:  # of a model without weights
            return made
        pieces = values.split(_AT_ONCE), made.tensor.split(_AT_ONCE // 2), made.scales.split(_AT_ONCE // _BLOCK)
        for piece, packed, scales in zip(*pieces, strict=True):
            whole = nn.functional.pad(piece.float(), (0, -len(piece) % _BLOCK))
            found, state = _import_library().quantize_4bit(whole, blocksize=_BLOCK, quant_type="nf4")
            packed.copy_(found.flatten())
            scales.copy_(state.absmax)
        return made

    @property
    def nbytes(self) -> int:
        return self.tensor.nbytes + self.scales.nbytes

    def decode(self, begin: int, end: int, out: Tensor | None = None) -> Tensor:
        """Dequantise the elements from `begin` to `end` to float32, writing into `out` if it is given."""
        if out is None:
            return self.decode_as(begin, end)
        whole = 0 if begin % _BLOCK else (end - begin) // _BLOCK * _BLOCK
        for start in range(0, whole, _AT_ONCE):
            self._decode_by_lookup(begin + start, out[start : min(start + _AT_ONCE, whole)])
        for start in range(whole, end - begin, _AT_ONCE):
            out[start : start + _AT_ONCE] = self.decode_as(begin + start, min(begin + start + _AT_ONCE, end))
        return out

    def _decode_by_lookup(self, begin: int, out: Tensor) -> None:
        """Dequantise whole blocks from element `begin` into `out` with a lookup table.

        This runs on the CPU and allocates no memory.

        The library allocates its result even if it is given `out`, and glibc fails to reuse many of these blocks: the
        heap would grow by more than the size of the quantised model.
        """
        if not hasattr(_buffers, "indices"):
            _buffers.indices = np.empty(_AT_ONCE // 2, dtype=np.intp)
        indices, floats = _buffers.indices[: len(out) // 2], out.numpy()
        indices[:] = self.tensor.numpy()[begin // 2 :][: len(indices)]
        np.take(_decode_all_bytes(), indices, out=floats.view(np.int64), mode="wrap")
        out.view(-1, _BLOCK).mul_(self.scales[begin // _BLOCK :][: len(out) // _BLOCK, None])

    def decode_as(self, begin: int, end: int, dtype: torch.dtype = torch.float32) -> Tensor:
        """Dequantise the elements from `begin` to `end` with `bitsandbytes`."""
        library = _import_library()
        first = begin // _BLOCK
        last = -(-end // _BLOCK)
        shape = torch.Size([last - first, _BLOCK])  # with AVX-512, version 0.50 is wrong if a block spans two rows
        state = library.QuantState(self.scales[first:last], shape, None, _BLOCK, "nf4", dtype)
        found: Tensor = library.dequantize_4bit(self.tensor[first * _BLOCK // 2 : last * _BLOCK // 2, None], state)
        return found.flatten()[begin - first * _BLOCK : end - first * _BLOCK]

    def to(self, device: torch.device) -> NormalFloat4:
        return NormalFloat4(self.tensor.to(device), self.scales.to(device))


@cache
def _decode_all_bytes() -> np.ndarray:
    """Return the NF4 lookup table (256,): for each byte, its two unscaled float32 values packed into one int64."""
    every = NormalFloat4(torch.arange(256, dtype=torch.uint8, device="cpu"), torch.ones(512 // _BLOCK, device="cpu"))
    return every.decode(0, 512).numpy().view(np.int64)


def require_library() -> None:
    """Raise a RecipeError if `bitsandbytes` is not installed."""
    extras.require("quantised weights", "bitsandbytes")


@cache
def _import_library() -> Any:
    """Import and return `bitsandbytes.functional`, suppressing its warning about optional kernels."""
    require_library()
    logger = logging.getLogger("bitsandbytes.backends.cpu.ops")  # it asks for a package of kernels that are not used
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        from bitsandbytes import functional
    finally:
        logger.setLevel(level)
    return functional


def quantize_layers(model: Any, name: str) -> None:
    """Quantise a model's linear layers in place, one after the other, except for the output layer and tied ones.

    Raises:
        RecipeError: if its checkpoint is quantised already.
    """
    from transformers.pytorch_utils import Conv1D

    if getattr(model.config, "quantization_config", None):
        raise RecipeError(f"`{name}` is quantised already", "leave out `quantize`, or name the original model")
    uses = Counter(each.data_ptr() or id(each) for _, each in model.named_parameters(remove_duplicate=False))
    output = model.get_output_embeddings()
    for layer in model.modules():
        is_transposed = isinstance(layer, Conv1D)
        is_linear = (type(layer) is nn.Linear or is_transposed) and layer is not output
        if is_linear and uses[layer.weight.data_ptr() or id(layer.weight)] == 1:
            original = layer.weight.detach()
            matrix = original.T if is_transposed else original
            weight = wrap_encoded(NormalFloat4.encode(matrix.flatten()), matrix.shape)
            layer.weight = nn.Parameter(weight.T if is_transposed else weight, requires_grad=False)
            _release_pages(original)


def _release_pages(tensor: Tensor) -> None:
    """Return the memory pages of a tensor that will never be read again to the operating system.

    `transformers` maps a checkpoint into memory, and the pages that were read count as the process's own for as long as
    any tensor of their file is alive.
    """
    if sys.platform != "linux" or not tensor.is_cpu or not tensor.is_contiguous():
        return
    begin = -(-tensor.data_ptr() // mmap.PAGESIZE) * mmap.PAGESIZE
    end = (tensor.data_ptr() + tensor.nbytes) // mmap.PAGESIZE * mmap.PAGESIZE
    if begin < end:
        ctypes.CDLL(None).madvise(ctypes.c_void_p(begin), ctypes.c_size_t(end - begin), mmap.MADV_DONTNEED)
