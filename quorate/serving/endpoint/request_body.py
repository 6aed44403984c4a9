"""Inputs in the body of an HTTP request: JSON, or the bytes of a file that `quorate predict` reads.

Nothing is unpickled, and the sizes that a file declares are compared with its own before memory is allocated.
"""

from __future__ import annotations

import io
import json
import zipfile
from typing import Any, NoReturn

import numpy as np
import torch
from safetensors import SafetensorError
from safetensors.torch import load
from torch import Tensor

from quorate.core.errors import DataError
from quorate.runs.model.raw_inputs import is_image

_EXAMPLE = '{"x": [[0.5, 1.0, ...], ...]}, one list for each sample'
_HEADER = 10_000  # bytes of the description of an array in .npy, at most


def read(body: bytes, most: int, floating: bool) -> Tensor:
    """Parse and validate the input tensor (n, ...) in a request body.

    Args:
        most: maximum size in bytes of the array in a compressed file.
        floating: whether the model takes floating-point inputs, so that `1` in JSON becomes 1.0.

    Raises:
        DataError: if it has no valid inputs.
    """
    try:
        x = _parse_inputs(body, most, floating)
    except (
        ValueError,
        TypeError,
        OverflowError,
        EOFError,
        RuntimeError,  # of deep nesting, and of torch for `null` and objects
        SafetensorError,
        zipfile.BadZipFile,
    ) as error:
        raise DataError(f"the inputs can't be read: {str(error)[:200]}", _EXAMPLE) from error
    if not x.dim():
        raise DataError("the inputs are a single number", _EXAMPLE)
    if x.is_complex() or (x.is_floating_point() and not bool(x.isfinite().all())):
        raise DataError("the inputs hold NaN, infinite or complex numbers")
    return x


def find_rows(body: bytes) -> Any:
    """Return the `rows` of a request in JSON that has no `x`, or the bytes of an image; else None."""
    if is_image(body):
        return body
    if not body.lstrip().startswith(b"{") or b'"rows"' not in body:
        return None
    try:
        held = json.loads(body, parse_constant=_refuse_constant)
    except (ValueError, RecursionError):  # `read` says why
        return None
    return None if "x" in held else held.get("rows")


def _parse_inputs(body: bytes, most: int, floating: bool) -> Tensor:
    """Detect a body's format (.npz, .npy, safetensors or JSON), and parse its input tensor."""
    if body.startswith(b"PK"):
        return _parse_npz(body, most)
    if body.startswith(b"\x93NUMPY"):
        return _parse_npy(body)
    if body[8:9] == b"{" and int.from_bytes(body[:8], "little") <= len(body) - 8:
        found: Tensor = _require_x(load(body))
        return found
    x = _parse_json(body)
    return x.float() if floating else x


def _require_x(held: Any) -> Any:
    """Return the entry `x` of a mapping; raise ValueError if it is missing."""
    if "x" not in held:
        raise ValueError(f"there is no `x`; found {', '.join(sorted(held)[:8])[:100] or 'nothing'}")
    return held["x"]


def _parse_json(body: bytes) -> Tensor:
    """Parse a JSON list of numbers, or an object with such a list under `x`, into a tensor."""
    held = json.loads(body, parse_constant=_refuse_constant)
    x = _require_x(held) if isinstance(held, dict) else held
    if not isinstance(x, list):
        raise ValueError("`x` is not a list of numbers")
    return torch.tensor(x)


def _refuse_constant(name: str) -> NoReturn:
    """Raise for NaN or Infinity in JSON; for use as `parse_constant` of `json.loads`."""
    raise ValueError(f"{name} is not a valid JSON number")


def _parse_npz(body: bytes, most: int) -> Tensor:
    """Return the array `x` of an .npz archive as a tensor; raise if it is larger than `most` bytes."""
    with zipfile.ZipFile(io.BytesIO(body)) as archive:
        names = {info.filename.removesuffix(".npy"): info for info in archive.infolist()}
        entry = _require_x(names)
        if entry.file_size > most:
            raise ValueError(f"`x` has {entry.file_size} bytes, more than {most}")
        with archive.open(entry) as file:
            return _parse_npy(file.read(most + 1))


def _parse_npy(content: bytes) -> Tensor:
    file = io.BytesIO(content)
    version = np.lib.format.read_magic(file)
    if version not in ((1, 0), (2, 0)):
        raise ValueError(f"version {version[0]}.{version[1]} of .npy is not known")
    read_header = np.lib.format.read_array_header_1_0 if version == (1, 0) else np.lib.format.read_array_header_2_0
    shape, by_column, dtype = read_header(file, max_header_size=_HEADER)
    if dtype.hasobject or dtype.kind not in "biuf":
        raise ValueError(f"an array of {dtype} is not numeric")
    count = int(np.prod(shape, dtype=object))
    if count * dtype.itemsize != len(content) - file.tell():
        raise ValueError(f"{len(content) - file.tell()} bytes do not match an array of shape {shape} and {dtype}")
    flat = np.frombuffer(content, dtype, count, file.tell())
    array = flat.reshape(shape, order="F" if by_column else "C")
    return torch.from_numpy(np.ascontiguousarray(array).astype(dtype.newbyteorder("="), copy=True).reshape(shape))
