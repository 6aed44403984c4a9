"""Finds the parameters of a divided model that get no gradient, by a pass on the device "meta"."""

from __future__ import annotations

import torch

from quorate.tasks.data import to_device
from quorate.training.call_mode import find_tensors
from quorate.training.gradient import apply
from quorate.training.splitting.divided_training import META, DividedTraining
from quorate.training.training import Training
from quorate.training.trial_pass import isolate

_SAMPLES = 2  # batch normalisation needs two


def find_unused_parameters(training: Training) -> frozenset[str]:
    """Return the names in the layout of the parameters on which the output does not depend.

    The result is empty if the model is not divided, and for a language model, whose units call all of its layers.
    """
    if not isinstance(training, DividedTraining) or training.pretrained_units is not None:
        return frozenset()
    training.outputs_like(_SAMPLES)  # refuses a model that can't be followed
    objective = training.gradient.objective
    trained = {name: each for name, each in objective.named_parameters() if each.requires_grad}
    indices = torch.arange(_SAMPLES) % len(training.train)
    x, _ = training.train.take(indices, training.rand, ("trial",))
    with isolate(objective), torch.enable_grad():
        objective.resume_training()
        output = apply(objective.model, to_device(x, META))
    reached = set()
    pending = [each.grad_fn for each in find_tensors(output)]
    while pending:
        node = pending.pop()
        if node is not None and node not in reached:
            reached.add(node)
            pending.extend(earlier for earlier, _ in node.next_functions)
    used = {id(getattr(node, "variable", None)) for node in reached}
    return frozenset(name for name, each in trained.items() if id(each) not in used)
