"""The machines of a pipeline's stages, as a recipe's [cluster] describes them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import lru_cache
from math import inf, isfinite
from statistics import fmean
from typing import Any

import torch
from torch import nn

from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError
from quorate.core.layout import Layout
from quorate.core.mesh import Place
from quorate.core.prng import Rand
from quorate.core.trees import leaves
from quorate.exchange.codecs import Codec
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.cost_model import message_cost
from quorate.exchange.exchange import Exchange
from quorate.programs.cuts import Machine, Pipeline
from quorate.programs.schedules.common.memory import peak_activations
from quorate.runs.recipe.recipe import Recipe
from quorate.training.optimizer import Optimizer

_STEPS = 8  # of which the mean speed counts, if it varies
_TYPICAL = 100e3  # bytes of activations, by which codecs are compared


def machines(recipe: Recipe, stages: int) -> Pipeline:
    """Return the machines of a recipe's pipeline with `stages` stages, in the form that a cut receives."""
    return stage_machines(recipe.program.keywords, recipe.cluster, recipe.rand, stages)


def stage_machines(settings: Mapping[str, Any], cluster: Cluster, rand: Rand, stages: int) -> Pipeline:
    """Describe the machine of each pipeline stage; of a stage's replicas, the slowest and smallest counts.

    Args:
        settings: the program's settings.
        rand: the run's random stream.
    """
    mesh, schedule, batch, micro_batches = (settings[key] for key in ("mesh", "schedule", "batch", "micro_batches"))
    micro_batches = stages if micro_batches == "auto" else min(micro_batches, batch)
    size = mesh.data * stages * mesh.within
    speeds = machine_speeds(cluster, size, rand)
    sent = sent_bytes(settings["activation_codec"], _TYPICAL) / _TYPICAL
    state = bytes_of_parameter(settings["optimizer"], settings["local_steps"])
    found = []
    for stage in range(stages):
        ranks = mesh.ranks(size, Place(0, stage, 0), "data")
        actions = schedule(stage, stages, micro_batches)
        held = peak_activations(actions) / len({part for _, part, _ in actions})
        found.append(
            Machine(
                max(speeds[rank] for rank in ranks),
                min(cluster.machine_value(rank, link) for rank in ranks for link in ("uplink", "downlink")) / sent,
                min(cluster.machine_value(rank, "memory") or inf for rank in ranks),
                state,
                held * -(-batch // micro_batches),
            )
        )
    return Pipeline(tuple(found), micro_batches)


def mean_speeds(cluster: Cluster, size: int, rand: Rand) -> list[float]:
    """Return each machine's mean seconds per sample; infinity if they are to be measured."""
    speeds = [cluster.speed(rank, rand) for rank in range(size)]
    return [fmean(speed(step, 0) for step in range(_STEPS)) for speed in speeds]


def machine_speeds(cluster: Cluster, size: int, rand: Rand) -> list[float]:
    """Return each machine's mean seconds per sample; machines still to be measured get the mean of the others."""
    speeds = mean_speeds(cluster, size, rand)
    known = [each for each in speeds if isfinite(each)]
    return [each if isfinite(each) else fmean(known or [1.0]) for each in speeds]


@lru_cache(maxsize=64)
def sent_bytes(codec: Codec, size: float) -> float:
    """Return the bytes that are sent after a codec has encoded `size` bytes of activations."""
    return size if isinstance(codec, Identity) else message_cost(Exchange(codec), size, 2).sent


def bytes_of_parameter(optimizer: Optimizer, local_steps: int) -> float:
    """Return the bytes that training needs per parameter: its value, gradient and optimizer state.

    With local steps, the last average is kept, too.
    """
    side = 8
    layout = Layout.from_module(nn.Linear(side, side, bias=False))
    parameters = torch.zeros(layout.numel)
    try:
        _, state = replace(optimizer, clip_norm=None).update(layout)(parameters, torch.zeros_like(parameters), {})
    except RecipeError:  # a user's function may name the layers of its own model; most have the state of Adam
        return bytes_of_parameter(Optimizer("adam"), local_steps)
    entries = sum(tensor.numel() for _, tensor in leaves(state) if tensor.numel() >= side) / layout.numel
    return parameters.element_size() * (2 + entries + (local_steps > 1))
