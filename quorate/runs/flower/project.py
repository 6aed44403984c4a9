"""Writes the folder of a Flower app, for `flwr run`: a recipe, and a module that turns it into an app."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import tomli_w

from quorate.core.errors import RunError
from quorate.core.extras import NAME, find_source
from quorate.core.files import write_atomically
from quorate.runs.federation.handshake import require_federated
from quorate.runs.recipe.private_defaults import with_private_defaults
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.validation import refuse_study

APP = "federation_app"
_MODULE = '''"""The recipe beside this file, as Flower's apps."""

from pathlib import Path

from quorate.runs.flower.strategy import client_app, server_app

RECIPE = Path(__file__).parent / "recipe.toml"
client = client_app(RECIPE)
server = server_app(RECIPE)
'''
_ENVIRONMENT = """# For SuperLink, SuperNodes and `flwr`: no telemetry or update checks, no installation of packages.
FLWR_TELEMETRY_ENABLED=0
FLWR_DISABLE_UPDATE_CHECK=1
FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION=1
"""


def write_app(where: Path, recipe: Recipe, out: Path) -> None:
    """Write an app's folder, with the files that the recipe names by `file.py:part`.

    Args:
        where: the folder, which must be empty or missing.
        out: the run's folder on the SuperLink's machine, a part of the app's configuration.

    Raises:
        RunError: if the recipe is not federated, or names files that are not below its folder, or `where` is not empty.
    """
    require_federated(recipe)
    refuse_study(recipe, "on Flower")
    if where.exists() and (not where.is_dir() or any(where.iterdir())):
        raise RunError(f"`{where}` is not empty", "name another folder")
    own = sorted(set(_own_files(recipe.tables)))
    for path in own:
        if path.is_absolute() or ".." in path.parts or not (recipe.folder / path).is_file():
            raise RunError(
                f"the recipe names `{path}`, which is not a file below `{recipe.folder}`", "put it beside the recipe"
            )
    recipe = with_private_defaults(recipe)
    app = where / APP
    app.mkdir(parents=True, exist_ok=True)
    for path in own:
        (app / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(recipe.folder / path, app / path)
    source, _ = find_source()
    project = {
        "project": {
            "name": "quorate-federation",
            "version": "1.0.0",
            "description": f"The recipe {recipe.name}",
            "dependencies": [f"{NAME}[flower] @ {source}"] if source else [],
        },
        "tool": {
            "flwr": {
                "app": {
                    "publisher": "local",
                    "components": {"serverapp": f"{APP}:server", "clientapp": f"{APP}:client"},
                    "config": {"out": str(out.absolute()), "data": ""},
                }
            }
        },
    }
    write_atomically(where / "pyproject.toml", tomli_w.dumps(project).encode())
    write_atomically(where / "flower.env", _ENVIRONMENT.encode())
    write_atomically(app / "recipe.toml", recipe.to_toml().encode())
    write_atomically(app / "__init__.py", _MODULE.encode())


def _own_files(value: Any) -> Iterator[Path]:
    """Yield the Python files that recipe values reference as `file.py:name`, recursively."""
    if isinstance(value, Mapping):
        for each in value.values():
            yield from _own_files(each)
    elif isinstance(value, list):
        for each in value:
            yield from _own_files(each)
    elif isinstance(value, str) and value.rpartition(":")[0].endswith(".py"):
        yield Path(value.rpartition(":")[0])
