"""A cluster in a file of its own, so that several recipes are simulated on the same machines.

The file holds what a recipe's [cluster] does, at its top level. Nothing is assumed: every rank's speed and links must
be given, for all ranks at once or in [[node]] tables.

[[tier]] tables describe what a trained model is divided among; see `quorate.core.tiers`. A simulation ignores them.
"""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Any

from quorate.core import bundled
from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError, suggestion
from quorate.core.files import parse_toml, read_text
from quorate.core.settings import validate_settings
from quorate.core.tiers import Tier, Tiers
from quorate.runs.recipe.sizes import require_cluster

_TIERS = "tier"
_NEEDED = {
    "seconds_per_sample": '"100 us"',
    "uplink": '"100 Mbit/s"',
    "downlink": '"100 Mbit/s"',
    "latency": '"0.5 ms"',
}


def load_cluster(path: Path, size: int, *, needs_speed: bool = True) -> Cluster:
    """Read a cluster file.

    Args:
        size: number of workers that it must describe.
        needs_speed: Whether it must give `seconds_per_sample`.

    Raises:
        RecipeError: if it can't be read, a value is wrong, or a setting is missing for some rank.
    """
    path, whole = _read_cluster_file(path)
    tiers = whole.pop(_TIERS, None)
    if tiers and not whole:
        raise RecipeError(
            f"cluster file `{path}` describes the tiers of a trained model, not workers", "--cluster mixed"
        )
    cluster: Cluster = validate_settings("cluster", Cluster, whole)
    require_cluster(cluster)
    for key, example in _NEEDED.items():
        if key in whole or (key == "seconds_per_sample" and not needs_speed):
            continue
        described = {rank for node in cluster.node if getattr(node, key) is not None for rank in node.ranks}
        missing = [rank for rank in range(size) if rank not in described]
        if missing:
            ranks = (
                f"rank {missing[0]}" if len(missing) == 1 else f"{len(missing)} ranks, starting with rank {missing[0]}"
            )
            raise RecipeError(f"cluster file `{path}` has no `{key}` for {ranks}", f"{key} = {example}")
    return cluster


def load_tiers(path: Path) -> tuple[Tier, ...]:
    """Read the tiers of a cluster file.

    Raises:
        RecipeError: if it can't be read, has no tiers, or one of their values is wrong.
    """
    path, whole = _read_cluster_file(path)
    if _TIERS not in whole:
        raise RecipeError(f"cluster file `{path}` has no [[tier]] tables", "`--cluster home`, or a copy of its file")
    for table in whole[_TIERS] if isinstance(whole[_TIERS], list) else ():
        for key in table if isinstance(table, dict) else ():
            if key not in Tier.model_fields:
                raise RecipeError(f"unknown key `{key}` in [[tier]]", suggestion(key, Tier.model_fields))
    tiers: Tiers = validate_settings("cluster", Tiers, {_TIERS: whole[_TIERS]})
    return tiers.tier


def _read_cluster_file(path: Path) -> tuple[Path, dict[str, Any]]:
    """Read a cluster file, or a bundled one by name, and return its path and its settings."""
    path = bundled.file_or_ready("cluster", path)
    try:
        whole = parse_toml(read_text(path))
    except FileNotFoundError as error:
        raise RecipeError(f"there is no cluster file `{path}`") from error
    except OSError as error:
        raise RecipeError(f"cluster file `{path}` can't be read: {error}") from error
    except tomllib.TOMLDecodeError as error:
        raise RecipeError(f"cluster file `{path}` is not valid TOML: {error}") from error
    if set(whole) - {_TIERS} == {"cluster"} and isinstance(whole["cluster"], dict):  # as a recipe has it
        whole |= whole.pop("cluster")
    return path, whole
