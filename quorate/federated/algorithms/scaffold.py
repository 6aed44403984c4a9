"""SCAFFOLD: control variates correct the drift between the gradients of a client and of all clients.

Source: Karimireddy, Kale, Mohri, Reddi, Stich and Suresh, "SCAFFOLD: stochastic controlled averaging for federated
learning", ICML 2020, algorithm 1, option II. It sends twice the bytes of federated averaging.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from quorate.core.layout import Layout
from quorate.core.trees import Tree, leaf
from quorate.federated.algorithms import Averaging, Combined, Outcome, Work
from quorate.federated.local import Local, LocalSettings, plain_lr


@dataclass(frozen=True)
class Scaffold(Averaging):
    """Step by gradient - c_i + c, where c_i is the control variate of client i, and c the mean of all c_i.

    Args:
        weighted: whether to weight clients by samples, in the model and in c; the total weight of all clients is then
            estimated from those that have replied so far. False, as in the paper: weight them equally.
    """

    weighted: bool = False
    controls_local_steps: ClassVar[bool] = True

    def check(self, settings: LocalSettings, layout: Layout | None) -> None:
        """Refuse optimizers from whose steps the mean gradient can't be computed."""
        plain_lr(settings.optimizer)

    def init(self, parameters: Tensor) -> Tree:
        """Start with c = 0; `weight` is the total weight of the `clients` that have replied so far."""
        none = torch.zeros(1, dtype=torch.float64)
        return {"control": torch.zeros_like(parameters), "clients": none, "weight": none.clone()}

    def broadcast(self, parameters: Tensor, state: Tree, layout: Layout) -> Mapping[str, Tensor]:
        """Return the parameters x and the control variate c."""
        return {"parameters": parameters, "control": leaf(state, "control")}

    def says(self, parameters: Tensor, layout: Layout) -> Mapping[str, Tensor]:
        """Declare the updates of the parameters, and of the client's control variate."""
        return {"update": parameters, "control": parameters}

    def tells(self) -> Sequence[str]:
        """Require each reply to report `first`: whether it is the client's first reply."""
        return ("first",)

    def client(self, memory: Tree, given: Mapping[str, Tensor], local: Local) -> Work:
        """Train from x with corrected gradients; then c_i+ = c_i - c + (x - y_i) / (K lr)."""
        x = given["parameters"]
        c = given["control"]
        own = leaf(memory, "control") if memory else torch.zeros_like(c)
        trained = yield local.work(x, shift=c - own)
        update = x - trained.parameters
        distance = trained.steps * local.lr
        change = torch.zeros_like(c)
        if distance:
            end = local.layout.parameters.numel  # running statistics have no gradient, and may have to stay here
            change[:end] = update[:end] / distance - c[:end]
        return Outcome({"control": own + change}, {"update": update, "control": change}, {"first": float(not memory)})

    def weights(self, numbers: Sequence[Mapping[str, float]]) -> Sequence[float]:
        """Weight all clients equally, or by samples."""
        return [each["samples"] if self.weighted else 1.0 for each in numbers]

    def server(self, parameters: Tensor, state: Tree, combined: Combined, layout: Layout) -> tuple[Tensor, Tree]:
        """Step by the mean update; c changes by the mean change of the c_i, times |S| / N."""
        counts = self.weights(combined.numbers)
        first = [each["first"] for each in combined.numbers]
        before, weight = float(leaf(state, "clients")), float(leaf(state, "weight"))
        clients = before + sum(first)
        after = weight + sum(count * new for count, new in zip(counts, first, strict=True))
        all_before, all_after = _total_weight(weight, before, combined), _total_weight(after, clients, combined)
        share = sum(counts) / all_after if all_after else 0.0
        kept = all_before / all_after if all_after else 1.0
        control = leaf(state, "control") * kept + share * combined.updates["control"]
        known = {"clients": torch.tensor([clients]).double(), "weight": torch.tensor([after]).double()}
        return combined.updates["update"], {"control": control, **known}


def _total_weight(weight: float, clients: float, combined: Combined) -> float:
    """Estimate the total weight of all clients by extrapolating from the `clients` that have replied so far."""
    return weight / clients * combined.clients if clients else 0.0


EXAMPLES = (Scaffold(), Scaffold(weighted=True))
