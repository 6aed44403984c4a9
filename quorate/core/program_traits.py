"""What a program declares whatever its settings. Engines read it here, as they don't import `quorate.programs`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any


@dataclass(frozen=True)
class Traits:
    """The properties of a program that are needed where it has no `Plan`: to read a recipe, and in a user's own loop.

    Args:
        accepts_own_training: The clients can train with the task's own code, without an [optimizer].
        fits_regression: The program fits a regression to the rows of all sites, so its recipe has other defaults.
        runs_in_loop: Each process computes successive gradients of the whole model, as `quorate.distributed` needs.
        resumable_in_loop: The committed state is complete after each step, so a loop can save it.
        accepts_sharded_model: The program can train each shard of an FSDP model separately.
        works_in_place: The program only passes parameters and gradients to the update, to its exchange, and to the
            functions of `quorate.core.flat_views`. A loop then gives it views of the model's tensors, not copies.
        steps_locally: Each worker passes its own gradient to the update, and reads it only for an adaptive period.
        equal_replicas: All workers have the same parameters and optimizer's state after each step.
        has_outer_state: The program keeps a state for each parameter, such as outer momentum.
        chooses_strategy: The program measures the machines from its first step on, and chooses by these times how
            to synchronise and how to divide the samples.
        saves_messages: The committed state holds the messages in transit, so a checkpoint loses no exchange.
        common_model: The key of the shared state that holds the model from which all workers' local steps began.
        evaluates_model: The program only scores the task's `weights` on a `split`, so its recipe has other defaults.
        joins_processes: In a loop, the processes of each machine count as one worker, which averages them in each step.
        default_training: For a recipe without [optimizer], a function from its [program] to the tables that it gets.
    """

    accepts_own_training: bool = False
    fits_regression: bool = False
    runs_in_loop: bool = True
    resumable_in_loop: bool = False
    accepts_sharded_model: bool = False
    works_in_place: bool = False
    steps_locally: bool = False
    equal_replicas: bool = False
    has_outer_state: bool = False
    chooses_strategy: bool = False
    saves_messages: bool = False
    common_model: str = ""
    evaluates_model: bool = False
    joins_processes: bool = False
    default_training: Callable[[Mapping[str, Any]], dict[str, Any]] | None = None


def get_traits(program: Any) -> Traits:
    """Return the traits of a program, whose settings may be bound; the defaults if it declares none."""
    while isinstance(program, partial):
        program = program.func
    return getattr(program, "traits", Traits())
