"""FedSGD: each client takes one gradient step on all its samples; with all clients selected, it is gradient descent.

Source: McMahan, Moore, Ramage, Hampson and Aguera y Arcas, "Communication-efficient learning of deep networks from
decentralized data", AISTATS 2017, section 2 (FederatedSGD).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.layout import Layout
from quorate.core.trees import Tree
from quorate.federated.algorithms import Averaging, Outcome, Work
from quorate.federated.local import Local, LocalSettings, plain_lr


@dataclass(frozen=True)
class FedSgd(Averaging):
    """The update is the learning rate times the gradient on all samples of the client; `batch` is ignored."""

    sends_one_update: ClassVar[bool] = True  # differential privacy relies on it
    has_provable_steps: ClassVar[bool] = True
    controls_local_steps: ClassVar[bool] = True
    averages_no_models: ClassVar[bool] = True

    def explain_idle_settings(self, settings: Mapping[str, object]) -> Mapping[str, str]:
        """Return which of a program's settings have no effect, and why; see `quorate.programs.Plan.idle_settings`."""
        if settings.get("batch") == "full":
            return {}
        return {"program.batch": "`fed_sgd` takes one step on all samples of a client"}

    def check(self, settings: LocalSettings, layout: Layout | None) -> None:
        """Reject more than one epoch per round, and any optimizer other than plain SGD."""
        plain_lr(settings.optimizer)
        if settings.epochs != 1:
            raise RecipeError(
                f"`fed_sgd` takes one step on all samples a round; got epochs = {settings.epochs}",
                'epochs = 1, or name = "fed_avg" in [algorithm]',
            )

    def client(self, memory: Tree, given: Mapping[str, Tensor], local: Local) -> Work:
        """Take one step from the server's parameters."""
        trained = yield local.work(given["parameters"], batch="full")
        return Outcome(memory, {"update": given["parameters"] - trained.parameters}, {})

    def weights(self, numbers: Sequence[Mapping[str, float]]) -> Sequence[float]:
        """Weight each client by its sample count, or by 0 if it had no time to take its step."""
        return [each["samples"] if each["steps"] else 0.0 for each in numbers]
