"""Makes `torch.save` replace a file at once, since all processes of a script for one machine write the same files.

One of them would otherwise load a file that another has just begun to write again.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any

import torch


def _wrap(save: Callable[..., None]) -> Callable[..., None]:
    @wraps(save)
    def save_at_once(obj: Any, f: Any, *args: Any, **kwargs: Any) -> None:
        path = Path(os.fsdecode(f)).resolve() if isinstance(f, str | os.PathLike) else None
        is_replaceable = path is not None and (path.is_file() or not path.exists()) and os.access(path.parent, os.W_OK)
        if path is None or not is_replaceable:
            save(obj, f, *args, **kwargs)
            return
        # The archive within the file is named after it, so the name stays.
        with tempfile.TemporaryDirectory(prefix=".", dir=path.parent) as folder:
            written = Path(folder, path.name)
            save(obj, written, *args, **kwargs)
            if path.exists():
                shutil.copymode(path, written)
            written.replace(path)

    return save_at_once


def save_whole_files() -> None:
    """Replace `torch.save` for the rest of this process, since scripts also save after their loop."""
    if torch.save is torch.serialization.save:
        torch.save = _wrap(torch.save)
