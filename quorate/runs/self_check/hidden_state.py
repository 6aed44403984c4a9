"""Finds state that a loss depends on besides the model's parameters and buffers, which are all that a run keeps.

The run's code path and the plain call share such state, so comparing them does not reveal it.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from torch import Tensor, nn

from quorate.training.gradient import Objective, TaskError
from quorate.training.saved_state import SavedAttributes


class UntrainedOriginal(TaskError):
    """Raised if the loss depends on the user's original module, while the run trains a copy of it."""


class OutsideState(NamedTuple):
    """Something outside the model's parameters and buffers on which the loss depends, and what to change."""

    problem: str
    remedy: str


def check_parameters(loss: Tensor, objective: Objective, make_model: Any) -> list[OutsideState]:
    """Describe the parameters of a loss that are not the model's.

    Args:
        loss: The value of the objective, with its graph.
        make_model: The task's function that made the model.

    Raises:
        UntrainedOriginal: If one of them belongs to the module of which the model is a copy.
    """
    of_model = set(objective.model.parameters())
    others = [each for each in _find_parameters(loss) if each not in of_model]
    if getattr(make_model, "func", None) is copy.deepcopy and (name := _find_name(make_model.args[0], others)):
        raise UntrainedOriginal(
            f"the run trains a copy of the script's module, but the loss depends on `{name}` of the original, as"
            " through a global variable or a lambda",
            "let `model` in [task] name a function or class that makes the module, and let its `forward` return all"
            " that the loss needs, such as a penalty on its weights",
        )
    advice = "to train it, make it a part of the model; otherwise call `requires_grad_(False)` on it"
    if name := _find_name(objective.loss, others):
        return [
            OutsideState(
                f"the loss has the parameter `{name}`, which Quorate's optimizers train along with the model, and an"
                f" optimizer of `model.parameters()` does not",
                advice,
            )
        ]
    return [
        OutsideState(
            f"the loss depends on a parameter of shape {tuple(each.shape)} that is not among"
            " `model.parameters()`, and is not trained",
            advice,
        )
        for each in others[:1]
    ]


def _find_parameters(loss: Tensor) -> Iterator[nn.Parameter]:
    """Yield the parameters in the graph of a tensor."""
    seen, waiting = set[Any](), [loss.grad_fn]
    while waiting:
        if (node := waiting.pop()) is None or node in seen:
            continue
        seen.add(node)
        waiting += [each for each, _ in node.next_functions]
        if isinstance(leaf := getattr(node, "variable", None), nn.Parameter):
            yield leaf


def _find_name(owner: Any, parameters: list[nn.Parameter]) -> str | None:
    """Return the name under which the module `owner` holds any of these parameters; None if it holds none."""
    named, wanted = owner.named_parameters() if isinstance(owner, nn.Module) else (), set(parameters)
    return next((name for name, each in named if each in wanted), None)


def read_attributes(objective: Objective) -> dict[str, Any]:
    """Take snapshots of the plain attributes of the model and of the loss, by the prefix of their names."""
    return {"": SavedAttributes(objective.model), "loss.": SavedAttributes(objective.loss)}


def find_changed(before: Mapping[str, Any], objective: Objective) -> list[str]:
    """Return the names of the attributes that have changed since `read_attributes`."""
    return [(prefix + name).rstrip(".") for prefix, saved in before.items() for name in saved.list_changed()]


def describe_state(names: list[str]) -> OutsideState:
    """Describe attributes that carry state from one forward pass to the next."""
    return OutsideState(
        f"the forward pass changes {', '.join(f'`{each}`' for each in names[:3])}, and the next loss depends on that."
        " All simulated workers share such an attribute, and no checkpoint holds it, so that the result can differ from"
        " a plain loop's",
        "make it a buffer, with `register_buffer`",
    )
