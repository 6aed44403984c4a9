"""Models for people's own files: small ones by default, pretrained ones by name, or the user's own."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from torch import nn

from quorate.core import registry
from quorate.core.errors import RecipeError


def own_model(name: str, folder: Path, *arguments: Any) -> nn.Module:
    """Build a model by calling the user's function or class, and check that it returns an `nn.Module`.

    Args:
        name: the function or class, such as `net.py:Net`.
        folder: the folder in which the file is looked up.
        arguments: positional arguments for the function.

    Raises:
        RecipeError: if there is no such function, or it makes no module.
    """
    made = registry.attribute("model", name, folder)(*arguments)
    if not isinstance(made, nn.Module):
        raise RecipeError(f"`{name}` returns a {type(made).__name__}, not a module", "return an nn.Module")
    return made
