"""Records what workers see of each other in non-federated training, where connections are not encrypted.

The first data-dependent messages are intercepted, since everybody knows the parameters before them. They hold
gradients, or the change made by local training.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial

import torch
from torch import Tensor

from quorate.analyses.privacy_audit.cost import affordable_rounds
from quorate.analyses.privacy_audit.parties import SECONDS, Progress, RunViews, learning_rate
from quorate.core.prng import StepContext
from quorate.exchange.exchange import Exchange
from quorate.privacy.leakage import Knowledge, View
from quorate.programs import Messages
from quorate.programs.common.deltas import is_lossless
from quorate.runs.engines.simulator import simulate_recipe
from quorate.runs.open_run import build_run_exchange
from quorate.runs.recipe.recipe import Recipe
from quorate.training.training import Training

SERVER = "parameter server"


PROGRAMS: Mapping[str, Messages] = {
    "synchronous_sgd": Messages("gradient"),
    "parameter_server": Messages("gradient", SERVER),
    "local_sgd": Messages("parameters", local=True),
    "gossip": Messages("parameters", "neighbour", first=1),
    "diloco": Messages("update", local=True),
}
"""The built-in programs that declare `Plan.messages`; only hints use this list."""


@dataclass
class _MessageRecorder:
    """Records the pieces of each worker's first data-dependent message, as the receiver decodes them."""

    exchange: Exchange
    first: int
    steps: dict[int, int] = field(default_factory=dict)
    pieces: dict[int, list[Tensor]] = field(default_factory=dict)

    def __call__(self, update: Tensor, at: StepContext) -> None:
        """Record an update as its receiver decodes it, only in each rank's first step from `first` on."""
        if at.step >= self.first and self.steps.setdefault(at.rank, at.step) == at.step:
            self.pieces.setdefault(at.rank, []).append(_encode_and_decode(self.exchange, update, at))


def _encode_and_decode(exchange: Exchange, update: Tensor, at: StepContext) -> Tensor:
    """Return an update as its receiver decodes it."""
    if exchange.runs_own_collective:
        return update.clone()
    if exchange.layout is not None and len(update) not in (exchange.layout.numel, exchange.layout.parameters.numel):
        exchange = replace(exchange, layout=None)  # a piece
    message, _ = exchange.encode(update.clone(), exchange.init(update), at)
    return exchange.decode(message, update, at).clone()


def record_worker_views(recipe: Recipe, training: Training, progress: Progress) -> RunViews:
    """Simulate a recipe whose plan declares its `messages`, and return what each party sees."""
    size, chosen, trainers = recipe.workers, recipe.program.keywords, training.size
    shown = recipe.plan(size).messages
    assert shown is not None
    all_steps, batch = int(chosen["steps"]), chosen.get("batch", 32)
    used = len(training.task.train) if batch == "full" else trainers * batch
    steps = min(all_steps, affordable_rounds(training, SECONDS, used, trainers))
    exchange = build_run_exchange(recipe, size, training)
    read = _MessageRecorder(exchange, shown.first)
    length = {"steps": max(steps, shown.first + 1)}
    parameters = simulate_recipe(recipe, size, training, exchange=exchange, settings=length, on_update=read)[0]
    progress(steps, steps)
    return _build_run_views(recipe, training, read, shown, parameters, steps, all_steps)


def _build_run_views(
    recipe: Recipe,
    training: Training,
    read: _MessageRecorder,
    shown: Messages,
    parameters: Tensor,
    steps: int,
    all_steps: int,
) -> RunViews:
    """Build the server's, peers' and network's views from the workers' recorded first messages."""
    batch, initial = recipe.program.keywords.get("batch", 32), training.initial()
    convert = _make_update_converter(shown, read.exchange, initial)
    updates, samples, numbers = dict[str, Tensor](), dict[tuple[int, str], Tensor](), dict[str, dict[str, float]]()
    seen = 0
    for rank, pieces in sorted(read.pieces.items()):
        name, count = f"worker {rank}", read.steps[rank] + 1 if shown.local else 1
        message = torch.cat(pieces)
        seen, update = len(message), torch.zeros_like(initial)
        update[:seen] = convert(message)
        indices = [training.batch(rank, step, batch).indices for step in range(count)]
        updates[name], samples[0, name] = update, torch.cat(indices).unique() if count > 1 else indices[0]
        numbers[name] = {"samples": len(samples[0, name]), "steps": count}
    everyone = f"{len(updates)} workers"
    samples[0, everyone] = torch.cat(list(samples.values()))
    together = {"samples": float(len(samples[0, everyone])), "steps": next(iter(numbers.values()))["steps"]}
    weights = training.weights or [1 / training.size] * training.size
    present = [weights[rank] for rank in sorted(read.pieces)]  # a worker may fail before its first message
    total = sum(present) if len(present) < training.size else 1.0
    mean = torch.stack([update * (own / total) for update, own in zip(updates.values(), present, strict=True)]).sum(0)
    visible = None if seen >= training.layout.parameters.numel else _prefix_mask(training, seen)
    view = partial(View, round=0, parameters=initial, visible=visible)
    gathered = shown.reader is None and not read.exchange.uses_all_reduce  # then every worker receives every update
    peers = [view("another worker", updates=updates, numbers=numbers)] if gathered else []
    if not gathered and shown.reader != "neighbour":
        peers = [view("another worker", updates={everyone: mean}, numbers={everyone: together})]
    reader = [] if shown.reader is None else [view(shown.reader, updates=updates, numbers=numbers)]
    own = next(iter(read.pieces.values()))
    if shown.reader == SERVER and len(own) > 1:  # the first of several servers sees its range only
        visible = _prefix_mask(training, len(own[0]))
        ranges = {name: update * visible for name, update in updates.items()}
        reader = [replace(reader[0], updates=ranges, visible=visible)]
    if shown.reader == "neighbour":
        reader, peers = [], reader
    passes = steps * (len(training.task.train) if batch == "full" else training.size * batch) / len(training.task.train)
    lr = 1.0 if shown.holds == "gradient" else learning_rate(recipe.program.keywords["optimizer"])
    knowledge = Knowledge(training.task, training.layout, lr, None if batch == "full" or not shown.local else batch, 1)
    network = [view("network", updates=updates, numbers=numbers)]
    return RunViews(knowledge, training, reader, peers, network, samples, parameters, steps, all_steps, passes)


def _prefix_mask(training: Training, count: int) -> Tensor:
    """Return a mask (d,) that is 1 for the first `count` elements of an update, and 0 elsewhere."""
    return (torch.arange(training.layout.numel) < count).to(training.layout.dtype)


def _make_update_converter(shown: Messages, exchange: Exchange, initial: Tensor) -> Callable[[Tensor], Tensor]:
    """Return a function that converts a message to an update: the old parameters minus the new ones."""
    if shown.holds != "parameters":
        return lambda message: message
    if is_lossless(exchange.codec, len(initial)):
        return lambda message: initial[: len(message)] - message
    return lambda message: -message
