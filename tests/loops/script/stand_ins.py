"""A transport without other workers, and wrappers like those of other libraries."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn

from quorate.loops.parties.party import Party
from quorate.loops.step.boost import RateFactors
from quorate.loops.step.transport import Proposal
from quorate.loops.step.watched import WatchedScript
from quorate.training.optimizer_trial import Behaviour


def make_script(*behaviours):
    """Return a script with two weights of 1, whose gradients are 2. Each has its own SGD, with a rate of 1/8."""
    model = nn.ParameterList([torch.ones(1), torch.ones(1)])
    for each in model:
        each.grad = torch.full((1,), 2.0)
    script = WatchedScript(model, [torch.optim.SGD([each], lr=0.125) for each in model])
    script.behaviours = list(behaviours) or [Behaviour(), Behaviour()]
    return script


@dataclass
class RecordingTransport:
    """Records what a loop tells it. All weights of its common model are 7."""

    script: Any
    has_server: bool = False
    is_over: bool = False
    steps_locally: bool = True
    reads_gradients: bool = False
    exchanges_gradients: bool = False
    extrapolates: bool = False
    workers: int = 3
    shards: int = 1
    party: Party = field(default_factory=lambda: Party(None, None, None, print, print))
    differs: bool = True
    factors: RateFactors = field(default_factory=RateFactors)
    events: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    lines: list[str] = field(default_factory=list)

    def __post_init__(self):
        self.processes = self
        self.common = self

    def exchange(self, optimizer, is_scaled):
        pass

    def start(self, gradients, stack):
        stack.callback(self.events.append, "close")

    def before_update(self, optimizer):
        self.events.append(f"before {optimizer}")
        return Proposal(self.factors)

    def after_update(self, optimizer):
        self.events.append(f"after {optimizer}")

    def end_step(self, is_late):
        self.events.append("late end" if is_late else "end")

    def finish(self):
        self.events.append("finish")

    def read_own_seconds(self):
        return 9.0 if "finish" in self.events else 4.0

    def get_trained(self, optimizer):
        return {str(optimizer): self.script.model[optimizer]}

    def has_own_model(self):
        return self.differs

    def show_common(self):
        return self.script.shown.show_values([(each.data, torch.full((1,), 7.0)) for each in self.script.model])

    def warn(self, text):
        self.warnings.append(text)

    def log(self, text):
        self.lines.append(text)


class Wrapper(torch.optim.Optimizer):
    def __init__(self, inner, attribute="optimizer"):
        super().__init__(inner.param_groups, {})
        setattr(self, attribute, inner)


class DPOptimizer(Wrapper):
    """Has the names of Opacus's."""

    __module__ = "opacus.optimizers"

    def __init__(self, inner):
        super().__init__(inner, "original_optimizer")
