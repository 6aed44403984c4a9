"""Locate the ready-made recipes, clusters and examples that ship with Quorate.

A wheel holds them in `quorate/bundled/` (see `setup.py`). In a checkout, and in an editable install, they are the
folders next to the package.
"""

from __future__ import annotations

from pathlib import Path
from typing import Literal

from quorate.core.errors import RecipeError, nearest, nearest_file, suggestion

_PACKAGE = Path(__file__).parent.parent


def folder(kind: str) -> Path:
    """Return the folder of the bundled "recipes", "clusters" or "examples"."""
    in_wheel = _PACKAGE / "bundled" / kind
    return in_wheel if in_wheel.is_dir() else _PACKAGE.parent / kind


def recipes() -> dict[str, Path]:
    """Return the paths of all bundled recipes by name, e.g. `first_run`, `federated/fed_avg`."""
    return _list_bundled_files("recipes")


def file_or_ready(what: Literal["recipe", "cluster"], path: Path) -> Path:
    """Return the user's path if that file exists, otherwise the bundled recipe or cluster of that name.

    Raises:
        RecipeError: if there is neither.
    """
    if path.exists() and (path.is_file() or path.as_posix() not in _list_bundled_files(f"{what}s")):
        return path
    return path if path.is_absolute() else _find(what, path)


def _list_bundled_files(kind: str) -> dict[str, Path]:
    """Return the bundled TOML files of a kind ("recipes" or "clusters") by name."""
    place = folder(kind)
    return {path.relative_to(place).with_suffix("").as_posix(): path for path in sorted(place.rglob("*.toml"))}


def _find(what: str, name: str | Path) -> Path:
    """Return the path of a bundled recipe or cluster, or raise an error that suggests a similar name."""
    files = _list_bundled_files(f"{what}s")
    short = Path(name).as_posix().removeprefix(f"{what}s/").removesuffix(".toml")
    if short in files:
        return files[short]
    problem = f"there is no {what} `{name}`"
    in_other_folders = [each for each in files if each.rpartition("/")[2] == short.rpartition("/")[2]]
    similar = in_other_folders[0] if in_other_folders else nearest(short, files)
    if Path(name).suffix or similar is None:
        wanted = Path(name).with_suffix(".toml")
        own_file_hint = nearest_file(wanted, (each.name for each in wanted.parent.glob("*.toml")))
        if own_file_hint is not None:
            raise RecipeError(problem, own_file_hint)
    if similar is not None:
        raise RecipeError(problem, f"did you mean `{similar}`?")
    if what == "recipe":
        raise RecipeError(problem, "give the path of a TOML file, or a name that `quorate list` shows")
    raise RecipeError(problem, suggestion(short, files))
