"""Saves a model that is split across workers: each worker writes its part, and the files are then joined.

Only one tensor at a time is in memory, since a machine may have no room for the whole model. Format of the files:
https://github.com/huggingface/safetensors (8 bytes: length of the header; the header in JSON; the tensors' bytes).
"""

from __future__ import annotations

import hashlib
import json
import struct
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import torch
from safetensors import safe_open
from safetensors.torch import save
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.files import write_atomically
from quorate.core.layout import Layout, PartOfModel

_LENGTH = struct.Struct("<Q")
_PIECE = 1 << 24  # bytes
_ENTRIES = "entries"
"""The metadata key that says where partial tensors belong in their full tensors; see `PartOfModel`."""


class _TensorLocation(NamedTuple):
    """The location of a named tensor in a safetensors file.

    Args:
        start: the file offset of the tensor's first byte.
        description: dtype, shape and offsets, as in the header.
        entries: (dimension, ranges, full length of the dimension) if the tensor is part of a larger one.
    """

    path: Path
    name: str
    start: int
    description: dict[str, Any]
    entries: tuple[int, list[list[int]], int] | None = None

    @property
    def length(self) -> int:
        """The tensor's size in bytes."""
        first, last = self.description["data_offsets"]
        return int(last - first)


def save_part(folder: Path, rank: int, part: PartOfModel) -> None:
    """Write the part of the model that a worker has."""
    trained = {name.removeprefix("model."): view for name, view in part.layout.views(part.parameters).items()}
    held = {name: tensor.detach().cpu().contiguous() for name, tensor in {**trained, **part.untrained}.items()}
    entries = json.dumps({name: entries for name, entries in part.entries.items() if name in held})
    write_atomically(
        _part_path(folder, rank), save({name: each.clone() for name, each in held.items()}, {_ENTRIES: entries})
    )


def _part_path(folder: Path, rank: int) -> Path:
    """Return the path of the safetensors file with a rank's part of the model."""
    return folder / f"part-{rank:05d}.safetensors"


def join_parts(folder: Path, layout: Layout, tied: Mapping[str, str]) -> str:
    """Join the workers' part files into `parameters.safetensors`, and delete the part files.

    Args:
        layout: the parameter layout of the whole model.
        tied: the name of the parameter that each alias (tied weight) refers to.

    Returns:
        The SHA-256 of the parameters; see `run_folder.sha256`.

    Raises:
        RunError: if a part is missing.
    """
    files = sorted(folder.glob("part-*.safetensors"))
    places = dict[str, list[_TensorLocation]]()
    for path in files:
        for name, place in _list_tensors(path):
            held = places.setdefault(name, [])
            if all(place.entries != each.entries for each in held):
                held.append(place)
    places |= {alias: places[name] for alias, name in tied.items() if name in places}
    trained = [name.removeprefix("model.") for name, _, _ in layout.places]
    if missing := [name for name in trained if name not in places or not _is_complete(places[name])]:
        raise RunError(
            f"`{folder}` lacks `{missing[0]}`: its worker wrote to another folder",
            "a folder that all machines share, as --out",
        )
    order, header, offset = trained + sorted(places.keys() - set(trained)), dict[str, Any](), 0
    for name in order:
        first, length, shape = places[name][0], sum(each.length for each in places[name]), None
        if first.entries is not None:
            shape = list(first.description["shape"])
            shape[first.entries[0]] = first.entries[2]
        header[name] = first.description | {"data_offsets": [offset, offset + length]}
        header[name] |= {} if shape is None else {"shape": shape}
        offset += length
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    hashed, digest, unfinished = set(trained), hashlib.sha256(), folder / "parameters.unfinished"
    with unfinished.open("wb") as whole:
        whole.write(_LENGTH.pack(len(text)) + text)
        for name in order:
            for piece in _read_tensor_bytes(places[name]):
                whole.write(piece)
                if name in hashed:
                    digest.update(piece)
    unfinished.replace(folder / "parameters.safetensors")
    for path in files:
        path.unlink()
    return digest.hexdigest()


def _list_tensors(path: Path) -> Iterator[tuple[str, _TensorLocation]]:
    """Yield the name and location of each tensor in a safetensors file."""
    with path.open("rb") as file:
        (length,) = _LENGTH.unpack(file.read(_LENGTH.size))
        header = json.loads(file.read(length))
    entries = json.loads(header.pop("__metadata__", {}).get(_ENTRIES, "{}"))
    for name, each in header.items():
        yield (
            name,
            _TensorLocation(path, name, _LENGTH.size + length + each["data_offsets"][0], each, entries.get(name)),
        )


def _is_complete(places: Sequence[_TensorLocation]) -> bool:
    """Return whether the given parts of a tensor cover the whole tensor."""
    parts = [each.entries for each in places if each.entries is not None]
    return not parts or sum(stop - start for _, ranges, _ in parts for start, stop in ranges) == parts[0][2]


def _read_tensor_bytes(places: Sequence[_TensorLocation]) -> Iterator[bytes]:
    """Yield the bytes of a tensor; if it is split across several workers' files, it is joined in memory first."""
    if places[0].entries is None:
        with places[0].path.open("rb") as file:
            yield from _read_chunks(file, places[0].start, places[0].length)
        return
    whole: Tensor | None = None
    for place in places:
        assert place.entries is not None
        dim, ranges, length = place.entries
        with safe_open(place.path, "pt") as file:
            part = file.get_tensor(place.name)
        if whole is None:
            whole = part.new_empty([*part.shape[:dim], length, *part.shape[dim + 1 :]])
        for (start, stop), own in zip(ranges, part.split([b - a for a, b in ranges], dim), strict=True):
            whole.narrow(dim, start, stop - start).copy_(own)
    assert whole is not None
    yield whole.view(torch.uint8).numpy().tobytes()


def _read_chunks(file: BinaryIO, start: int, length: int) -> Iterator[bytes]:
    file.seek(start)
    while length:
        piece = file.read(min(_PIECE, length))
        if not piece:
            raise RunError(f"`{file.name}` is truncated")
        length -= len(piece)
        yield piece
