"""Handles parameters that need special treatment in a flat tensor: unused ones, and those that a run must reject."""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import Tensor, nn

from quorate.core.errors import QuorateError, RecipeError
from quorate.core.missing_gradients import find_marked
from quorate.core.warning_kinds import DataLimit, issue_warning
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange
from quorate.programs import Plan
from quorate.runs.recipe.recipe import Recipe
from quorate.training.gradient import Batch, Gradient
from quorate.training.optimizer import Optimizer
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training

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
    optimizer = recipe.program.keywords.get("optimizer")
    if isinstance(optimizer, Optimizer):
        optimizer.check(training.layout)
        _require_lasting_merges(recipe, training, optimizer)
    _check_max_norm(recipe, training)


def _require_lasting_merges(recipe: Recipe, training: Training, optimizer: Optimizer) -> None:
    """Reject local steps with an optimizer that keeps a copy of the weights from round to round."""
    plan = recipe.plan(recipe.workers)
    merges = plan.sends_gradients is False and not plan.federated and not plan.divided and training.size > 1
    if merges and optimizer._tolerance.undoes_merges:
        raise RecipeError(
            "the optimizer keeps its own copy of the weights, or lets them drift, which would undo each average of"
            f" `{recipe.tables['program']['name']}`",
            'use the program "auto" or "synchronous_sgd", or an optimizer that updates the weights in place',
        )


def _check_max_norm(recipe: Recipe, training: Training) -> None:
    """Reject an embedding with `max_norm` unless the program declares that it exchanges parameters."""
    plan = recipe.plan(recipe.workers)
    program = recipe.tables["program"]["name"]
    has_one_replica = training.size == 1 and not plan.federated
    if has_one_replica or plan.sends_gradients is False:
        return
    for name, module in training.gradient.objective.model.named_modules():
        if not (isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.max_norm and module.weight.requires_grad):
            continue
        problem = f"the model's `{name}` has `max_norm`: each worker would rescale different rows"
        if plan.sends_gradients:
            raise RecipeError(
                f"{problem}, and `{program}` exchanges only gradients",
                "leave out `max_norm`, and limit all rows in `forward`: `weight.data.renorm_(2, 0, max_norm)`",
            )
        if not recipe.rules.before_0_10:
            raise RecipeError(
                f"{problem}, which is wrong if `{program}` exchanges only gradients",
                "leave out `max_norm`; or, if the workers exchange parameters, declare `sends_gradients=False` in the"
                " program's `Plan`",
            )
        issue_warning(
            DataLimit(
                f"{problem}, which is wrong if `{program}` exchanges only gradients; declare"
                " `sends_gradients` in its plan"
            ),
            stacklevel=2,
        )


def note_unused_parameters(training: PreparedTask, plan: Plan, exchange: Exchange) -> Exchange:
    """Record in the layout which parameters often get no gradient, if the exchange would lose that information.

    This sets the layout's `often_unused` where messages don't keep the marks of `quorate.core.missing_gradients`. It
    lists the parameters that get no gradient on a small batch, which is the same on all workers.

    Returns:
        The exchange with that layout.
    """
    if not isinstance(training, Training) or plan.sends_gradients is False:
        return exchange
    is_mean = isinstance(exchange.codec, Identity) and not exchange.needs_individual_updates
    is_complex = training.layout.dtype.is_complex  # products lose signs of 0
    if is_mean and not plan.recombines_gradients and not is_complex:
        return exchange
    if training.has_common_batches:
        unused = _find_unused_in_trial(training, training.original_batch(0, 0, _SAMPLES).indices)
    elif not plan.divided:  # workers that may join and leave have all data, but no batches yet
        unused = _find_unused_in_trial(training, torch.arange(_SAMPLES) % len(training.train))
    else:
        from quorate.training.splitting.unused_parameters import find_unused_parameters  # imports torch.fx

        unused = find_unused_parameters(training)
    if not unused:
        return exchange
    training.layout = replace(training.layout, often_unused=unused)
    return replace(exchange, layout=training.layout)


def _find_unused_in_trial(training: Training, samples: Tensor) -> frozenset[str]:
    """Return the names of the parameters that get no gradient on the samples at some positions (n,)."""
    used = training.gradient
    initial = training.initial()
    trial = Gradient(used.objective, used.layout, used.data, used.settings)
    batch = Batch(samples, len(samples), ("trial", 0, 0), training.rand)
    try:
        with trial.isolate(initial):
            _, gradient = trial(initial, batch)
    except QuorateError:  # the first step raises it again, unless only a batch so small has it
        return frozenset()
    return find_marked(training.layout, gradient)
