"""The workload of vertical training: parties have different columns of the same rows, and keep their own layers."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, ClassVar

import torch
from safetensors.torch import load_file
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.layout import Layout
from quorate.runs import run_folder
from quorate.runs.final_model import flat_parameters
from quorate.runs.recipe.builders import describe_parties
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.workloads.replicated import Replicated
from quorate.tasks.vertical import PartyData
from quorate.training.prepared import PreparedTask
from quorate.training.splitting.party_parts import merge_party_parameters, split_by_party
from quorate.training.training import Training


class Columns(Replicated):
    """A model of which each rank knows only its own party's layers; it returns NaN for the other parties' layers."""

    fits_one_machine: ClassVar[bool] = False

    def describe_topic(self, recipe: Recipe, about: str) -> list[tuple[str, str]]:
        """Return a labelled line for each party of vertical training if the topic is "members", else nothing."""
        parties = (describe_parties(recipe.tables["task"], recipe.folder) or {}) if about == "members" else {}
        return [(f"party {rank}", f"{name}: {what}") for rank, (name, what) in enumerate(parties.items())]

    def combine_rank_results(self, returned: Sequence[Any]) -> Any:
        """Merge the layers of this process's parties into one parameter vector (d,)."""
        return merge_party_parameters(returned)

    def trained_parameters(
        self, run: Path, recipe: Recipe, training: Training, parameters: Tensor, client: int | None
    ) -> Tensor:
        """Return the run's parameters, completed with the other parties' layers from their files in the run folder."""
        return load_all_party_layers(
            run, training, super().trained_parameters(run, recipe, training, parameters, client)
        )

    def save(
        self, where: Path, ranks: Sequence[int], returned: Sequence[Any], training: PreparedTask, whole: bool
    ) -> None:
        """Write the layers of a party other than the first to that party's own file."""
        if not whole and ranks[0]:
            run_folder.save_parameters(where, returned[0], training.layout, rank=ranks[0])

    def join_saved_parameters(
        self, where: Path, size: int, parameters: Any, training: PreparedTask, whole: bool
    ) -> Any:
        """Add the layers of the parties that have written to the same folder."""
        return parameters if whole else join_parameters(where, parameters, training.layout, size)


def load_all_party_layers(run: Path, training: Training, parameters: Tensor) -> Tensor:
    """Return the parameters (d,) of a model that parties have trained on different machines.

    Args:
        parameters: rank 0's parameters, with NaN for the layers that it does not know; the other parties' files are in
            the same folder.

    Raises:
        RunError: if a party's layers are missing.
    """
    assert isinstance(training.task.train, PartyData)
    names = training.task.train.tables.names
    files = {name: run / run_folder.parameters_name(rank) for rank, name in enumerate(names)}
    others = [flat_parameters(path, training) for path in list(files.values())[1:] if path.exists()]
    whole, parts = merge_party_parameters([parameters, *others]), split_by_party(training)
    layers = whole.split([part.layout.numel for part in parts.values()])
    missing = [name for name, held in zip(parts, layers, strict=True) if held.isnan().all()]
    if missing and len(missing) < len(parts):  # if all are NaN, the training has diverged
        raise RunError(
            f"`{run}` lacks the layers of `{missing[0]}`, which that party has kept",
            f"copy `{files[missing[0]].name}` from the party's run folder into this one",
        )
    return whole


def join_parameters(folder: Path, parameters: Tensor, layout: Layout, size: int) -> Tensor:
    """Merge the layers that other parties wrote to the same folder into rank 0's parameter file.

    Args:
        parameters: rank 0's parameters (d,), with NaN for the layers of other parties.

    Returns:
        All known parameters (d,).
    """
    files, parts = [folder / run_folder.parameters_name(rank) for rank in range(1, size)], [parameters]
    for path in files:
        if path.exists():
            held = load_file(path)
            named = [held[name.removeprefix("model.")].reshape(-1) for name, _, _ in layout.places]
            parts.append(torch.cat(named).to(parameters.device))
    whole = merge_party_parameters(parts)
    run_folder.save_parameters(folder, whole, layout)
    for path in files:
        path.unlink(missing_ok=True)
    return whole
