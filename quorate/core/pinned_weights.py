"""A value of `weights` that names the tensors by their SHA-256, so that a site's approval covers one model only."""

from __future__ import annotations

import hashlib
import re
import shutil
from pathlib import Path
from tempfile import TemporaryDirectory

from quorate.core.errors import RecipeError
from quorate.core.files import file_sha256

_TENSORS = "parameters.safetensors"
_DESCRIPTIONS = ("run.json", "recipe.toml", "model.json")  # from which a run's encoding is inherited
_PINNED = re.compile(r"weights/([0-9a-f]{64})-[0-9a-f]{8}")


def find_tensor_file(weights: Path) -> Path:
    """Return the safetensors file of a path that is such a file, or a run's folder."""
    return weights / _TENSORS if weights.is_dir() else weights


def read_pinned_digest(weights: object) -> str | None:
    """Return the SHA-256 in a result of `pin_weights`; None for any other value."""
    match = _PINNED.fullmatch(weights) if isinstance(weights, str) else None
    return None if match is None else match[1]


def pin_weights(source: Path, folder: Path) -> str:
    """Copy a safetensors file, or the model of a run, into a folder, and return its path from there.

    Raises:
        RecipeError: If there are no such weights.
    """
    tensors = find_tensor_file(source)
    if not tensors.is_file():
        raise RecipeError(
            f"`weights` in [task] needs `{tensors}`, which does not exist",
            "name a safetensors file or the folder of a finished run, relative to the recipe",
        )
    descriptions = [source / name for name in _DESCRIPTIONS if (source / name).is_file()]
    variant = hashlib.sha256(b"".join(path.read_bytes() for path in descriptions)).hexdigest()[:8]
    name = f"weights/{file_sha256(tensors)}-{variant}"
    target = folder / name
    if target.exists():
        return name
    target.parent.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=target.parent) as temporary:
        copy = Path(temporary) / "copy"
        copy.mkdir()
        shutil.copyfile(tensors, copy / _TENSORS)
        for path in descriptions:
            shutil.copyfile(path, copy / path.name)
        copy.rename(target)
    return name
