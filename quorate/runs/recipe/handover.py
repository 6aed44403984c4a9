"""Passes objects of a notebook or script, such as a model and its data, to the workers that this process starts.

They are pickled as `multiprocessing` does it, including the code of functions and classes that can't be imported, and
are sent through an anonymous pipe. They are never written to a file or sent over a network.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from functools import cache
from typing import Any

import torch

from quorate.core.errors import RecipeError, RunError
from quorate.core.registry import short
from quorate.engines.processes.launcher import read_from_launcher

WRITE_FILE = (
    "put a function `make_task` that returns a quorate.Task into a file (in a notebook: `%%writefile my_task.py`),"
    " then: from my_task import make_task; quorate.run(make_task, ...)"
)


def pack(objects: Mapping[str, Any]) -> bytes:
    """Serialize objects for `receive`.

    Raises:
        RecipeError: if one of them can't be copied to another process.
    """
    import cloudpickle  # type: ignore[import-untyped]

    packed = {}
    for name, value in objects.items():
        try:
            packed[name] = cloudpickle.dumps(value)
        except Exception as error:  # pickle has no common one
            kind = name.rpartition("_")[0]
            raise RecipeError(
                f"the {kind} can't be copied to other processes: {short(error)}",
                f"simulate=N in place of workers=N; or {WRITE_FILE if kind == 'task' else 'define it in a module'}",
            ) from error
    return bytes(cloudpickle.dumps((sys.path, torch.get_default_dtype(), packed)))


@cache
def receive() -> dict[str, Any]:
    """Return the objects that the launcher of this process has sent, by name; {} if it has sent none.

    Raises:
        RunError: if they can't be rebuilt here.
    """
    if (content := read_from_launcher()) is None:
        return {}
    import cloudpickle

    try:
        paths, dtype, packed = cloudpickle.loads(content)
        sys.path[:] = dict.fromkeys([*paths, *sys.path])
        torch.set_default_dtype(dtype)
        return {name: cloudpickle.loads(each) for name, each in packed.items()}
    except Exception as error:
        raise RunError(f"a worker can't rebuild the objects of the run: {short(error)}", WRITE_FILE) from error
