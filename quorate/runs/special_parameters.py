"""Handles parameters that need special treatment in a flat tensor: unused ones, and those that a run must reject."""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import nn

from quorate.core.errors import QuorateError, RecipeError
from quorate.core.missing_gradients import find_marked
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange
from quorate.runs.recipe.recipe import Recipe
from quorate.training.gradient import Gradient
from quorate.training.optimizer import Optimizer
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training

_RECOMBINING = ("coded_sgd", "blind_vote", "auto")  # by sums of their own, or by a codec that is chosen in the run
_SENDING_GRADIENTS = ("synchronous_sgd", "parameter_server", "sharded_sgd", "reactive_sgd", *_RECOMBINING)
_SAMPLES = 2  # of the trial; few, so that a model with experts uses only some


def check_parameters(recipe: Recipe, training: PreparedTask) -> None:
    """Reject parameters that a run can't store or that would diverge between workers, and an unsuitable optimizer.

    Raises:
        RecipeError: for complex128 parameters, an embedding with `max_norm`, or an optimizer that does not fit the
            model.
    """
    if not isinstance(training, Training):
        return
    if training.layout.dtype == torch.complex128:
        raise RecipeError("a run can't store parameters of the dtype complex128", "use `torch.complex64`")
    program, optimizer = recipe.tables["program"]["name"], recipe.program.keywords.get("optimizer")
    if isinstance(optimizer, Optimizer) and training.has_common_batches:
        optimizer.check(training.layout)
    if program != "volunteers" and (training.size == 1 or program not in _SENDING_GRADIENTS):
        return
    for name, module in training.gradient.objective.model.named_modules():
        if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.max_norm and module.weight.requires_grad:
            raise RecipeError(
                f"the model's `{name}` has `max_norm`: each worker would rescale different rows, and `{program}`"
                " exchanges only gradients",
                "leave out `max_norm`, and limit all rows in `forward`: `weight.data.renorm_(2, 0, max_norm)`",
            )


def note_unused_parameters(training: PreparedTask, program: str, exchange: Exchange) -> Exchange:
    """Record in the layout which parameters often get no gradient, if the exchange would lose that information.

    This sets the layout's `often_unused` where messages don't keep the marks of `quorate.core.missing_gradients`. It
    lists the parameters that get no gradient on a small batch, which is the same on all workers.

    Returns:
        The exchange with that layout.
    """
    if not isinstance(training, Training) or not training.has_common_batches or program not in _SENDING_GRADIENTS:
        return exchange
    is_mean = isinstance(exchange.codec, Identity) and not exchange.needs_individual_updates
    if is_mean and program not in _RECOMBINING and not training.layout.dtype.is_complex:  # products lose signs of 0
        return exchange
    used, initial = training.gradient, training.initial()
    trial = Gradient(used.objective, used.layout, used.data, used.settings)
    try:
        _, gradient = trial(initial.clone(), training.original_batch(0, 0, _SAMPLES)._replace(stream=("trial", 0, 0)))
    except QuorateError:  # the first step raises it again, unless only a batch so small has it
        return exchange
    finally:
        used.adopt(initial[:])  # the module is common to both
    if not (unused := find_marked(training.layout, gradient)):
        return exchange
    training.layout = replace(training.layout, often_unused=unused)
    return replace(exchange, layout=training.layout)
