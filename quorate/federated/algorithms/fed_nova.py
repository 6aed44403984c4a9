"""FedNova: updates are divided by the number of local steps, so that clients with more steps have no larger influence.

Source: Wang, Liu, Liang, Joshi and Poor, "Tackling the objective inconsistency problem in heterogeneous federated
optimization", NeurIPS 2020, sections 3 and 4: equation (10), with tau_eff = sum of p_i ||a_i||_1.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.layout import Layout
from quorate.core.trees import Tree
from quorate.federated.algorithms import Averaging, Combined, Outcome, Work, require_not_negative
from quorate.federated.lazy_updates import materialize_tensor
from quorate.federated.local import Local, LocalSettings


@dataclass(frozen=True)
class FedNova(Averaging):
    """Average normalised updates, and multiply by the clients' mean number of steps.

    With momentum or a proximal term, gradients have unequal factors in an update. The number of steps is then
    ||a_i||_1, the sum of these factors. If it is equal for all clients, the result is that of federated averaging.

    Args:
        mu: factor of the proximal term, as in `fed_prox`.

    Raises:
        RecipeError: if mu is negative.
    """

    mu: float = 0.0
    controls_local_steps: ClassVar[bool] = True

    def __post_init__(self) -> None:
        require_not_negative("mu", self.mu, 0.0)

    def check(self, settings: LocalSettings, layout: Layout | None) -> None:
        """Reject optimizers whose update is not a known weighted sum of gradients."""
        name, given = settings.optimizer.name, settings.optimizer.settings
        extra = next((key for key in ("dampening", "maximize") if given.get(key, 0) != 0), None)
        if name.lower() != "sgd" or extra:
            raise RecipeError(
                f"`fed_nova` needs the factor of each gradient in the update, which is unknown for `{name}`"
                + (f" with `{extra}`" if extra else ""),
                '[optimizer]\nname = "sgd"\nlr = 0.1\nmomentum = 0.9',
            )

    def tells(self) -> Sequence[str]:
        """Return the name of the extra scalar that each reply must contain, `counted_steps`."""
        return ("counted_steps",)

    def client(self, memory: Tree, given: Mapping[str, Tensor], local: Local) -> Work:
        """Train, and divide the update by ||a_i||_1; running statistics are averaged as they are."""
        start = given["parameters"]
        trained = yield local.work(start, proximal=self.mu)
        counted = self.effective_steps(local, trained.steps)
        update = materialize_tensor(start - trained.parameters)
        if counted:
            update[: local.layout.parameters.numel] /= counted
        return Outcome(memory, {"update": update}, {"counted_steps": counted})

    def effective_steps(self, local: Local, steps: int) -> float:
        """Return ||a_i||_1: how far `steps` steps with a constant gradient of 1 move, in units of the learning rate."""
        settings = local.settings.optimizer.settings
        momentum, nesterov = float(settings.get("momentum", 0)), bool(settings.get("nesterov", False))
        decay = local.settings.optimizer.lr * local.numbers.get("factor", 1.0) * self.mu
        distance = velocity = 0.0
        for _ in range(steps):
            slope = 1 - decay * distance
            velocity = momentum * velocity + slope
            distance += slope + momentum * velocity if nesterov else velocity
        return distance

    def server(self, parameters: Tensor, state: Tree, combined: Combined, layout: Layout) -> tuple[Tensor, Tree]:
        """Step by tau_eff times the mean of the normalised updates."""
        counted = [each["counted_steps"] for each in combined.numbers]
        steps = sum(weight * count for weight, count in zip(combined.weights, counted, strict=True))
        return steps * combined.updates["update"], state


EXAMPLES = (FedNova(), FedNova(mu=0.1))
