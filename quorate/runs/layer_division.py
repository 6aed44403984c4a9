"""Describes, for `quorate check`, how the layers of a recipe's model are split across workers."""

from __future__ import annotations

from quorate.core import units
from quorate.core.errors import QuorateError
from quorate.core.mesh import Mesh
from quorate.programs.pipeline import divide_model
from quorate.runs.recipe.recipe import Recipe
from quorate.training.splitting.divided_layers import DividedLayers, Segment
from quorate.training.splitting.divided_training import DividedTraining

_SHOWN = 3  # names


def layer_division(recipe: Recipe) -> list[tuple[str, str]]:
    """Return (label, text) lines on how each layer is split across workers; [] if no layer is split."""
    given = recipe.program.keywords
    mesh = given.get("mesh")
    if not isinstance(mesh, Mesh) or mesh.within == 1:
        return []
    try:
        training = recipe.training(recipe.workers, None, divided=True)
    except QuorateError as error:
        return [("layers", f"not known, as the task can't be loaded: {error.problem}")]
    assert isinstance(training, DividedTraining)
    stages = mesh.shape(recipe.workers).stage
    _, _, parts = divide_model(training, given["schedule"], given["micro_batches"], given["cut"], stages)
    layers, alike = DividedLayers(training, parts, mesh.weights), dict[str, list[str]]()
    for segment in layers.segments:
        if segment.units:
            alike.setdefault(_describe_segment(layers, segment), []).append(" + ".join(segment.units))
    return [
        ("layers" if not at else "", f"{_abbreviate_names(names)}: {how}")
        for at, (how, names) in enumerate(alike.items())
    ]


def _describe_segment(layers: DividedLayers, segment: Segment) -> str:
    """Describe whether a segment of layers is split or replicated, and how many parameters each worker holds."""
    held = [sum(layers.numel(unit, share) for unit in segment.units) for share in layers.shares]
    if segment.is_divided:
        return f"divided into {' + '.join(map(units.count, held))} parameters"
    return f"replicated on all workers, {units.count(held[0])} parameters" if held[0] else "replicated on all workers"


def _abbreviate_names(names: list[str]) -> str:
    """Join the first few names with commas, and append the number of omitted ones."""
    more = len(names) - _SHOWN
    return ", ".join(names[:_SHOWN]) + (f" and {more} more" if more > 0 else "")
