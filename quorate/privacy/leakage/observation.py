"""An observed update and how it was computed: its average gradient, and the update that other samples would give."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass, replace

from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.privacy.leakage import Knowledge, View
from quorate.privacy.leakage.known_model import KnownModel

_GROUP = re.compile(r"([1-9]\d*) \w+$")  # the name of a mean


@dataclass(frozen=True)
class Observation:
    """An observed update, with the settings of the local gradient descent that produced it.

    Two models of several steps exist. Simulating them is right for any learning rate, but costs as many gradients a
    trial. The average gradient, that is, all steps taken at the first parameters, is right while the parameters hardly
    move, so for small learning rates and few steps; it takes one gradient. For one step on all samples, they are equal.

    Source: Geiping, Bauermeister, Droege and Moeller, "Inverting gradients: how easy is it to break privacy in
    federated learning?", NeurIPS 2020, section 6, simulates the steps; McMahan, Moore, Ramage, Hampson and Aguera y
    Arcas, "Communication-efficient learning of deep networks from decentralized data", AISTATS 2017, section 2, relates
    both.

    Args:
        update: (d,), the parameters before minus those after it, without buffers.
        samples: n, the number of samples on which the update was computed.
        lr: learning rate.
        steps: number of local steps.
        batch: batch size of a local step.
        simulated: whether `predict_update` simulates the steps; else it takes the average gradient.
        sent: (d,), 1 for entries that were sent, 0 for those that sparsification has omitted, or that the party does
            not see; None: all were sent.

    Raises:
        RecipeError: if a number is out of range.
    """

    update: Tensor
    samples: int
    lr: float
    steps: int = 1
    batch: int | None = None
    simulated: bool = True
    sent: Tensor | None = None

    def __post_init__(self) -> None:
        """Check that the sample count, steps, batch size and learning rate are positive."""
        for name, value in (("samples", self.samples), ("steps", self.steps), ("batch", self.batch)):
            if value is not None and value < 1:
                raise RecipeError(f"`{name}` of an observed update must be at least 1; got {value}", f"{name} = 1")
        if not 0 < self.lr < math.inf:
            raise RecipeError(
                f"`lr`, the learning rate of an observed update, must be above 0; got {self.lr}", "lr = 0.1"
            )

    @classmethod
    def from_view(cls, view: View, knowledge: Knowledge, name: str, samples: int) -> Observation:
        """Build the observation of the update called `name` in a view.

        If the view shows `steps`, that replaces the recipe's number; if it shows `factor`, that multiplies the learning
        rate. A mean of clients, such as "10 clients", counts as one client with all samples and the clients' average
        number of steps.

        Args:
            samples: n, the number of samples on which the update was computed.
        """
        numbers, group = view.numbers.get(name, {}), _GROUP.match(name)
        clients = int(group[1]) if group else 1
        each = max(1, math.ceil(samples / clients))
        size = min(knowledge.batch or each, each)
        steps = numbers.get("steps", knowledge.epochs * math.ceil(each / size))  # of a mean: each client's, on average
        lr = knowledge.lr * numbers.get("factor", 1.0)
        update = view.updates[name][: knowledge.layout.parameters.numel]
        sent = None if view.visible is None else view.visible[: len(update)]
        return cls(update, samples, lr, max(1, round(steps)), min(size * clients, samples), sent=sent)

    def average_gradient(self, model: KnownModel) -> Tensor:
        """Return the mean gradient (d,) of the loss over the steps, without that of the l2 penalty."""
        gradient = self.update.to(model.dtype) / (self.lr * self.steps)
        return gradient - model.objective.l2 * model.parameters if model.objective.l2 else gradient

    def predict_update(self, model: KnownModel, x: Tensor, y: Tensor) -> Tensor:
        """Return the update (d,) that these samples would have produced, differentiable with respect to them.

        Every epoch takes the samples in their order, as an adversary does not know how they were shuffled.
        """
        update = self._compute_dense_update(model, x, y)
        return update if self.sent is None else update * self.sent

    def _compute_dense_update(self, model: KnownModel, x: Tensor, y: Tensor) -> Tensor:
        """Compute the update (d,) for these samples, before masking the entries that were not sent."""
        if self.steps == 1 or not self.simulated:
            return self.lr * self.steps * model.gradient(model.parameters, x, y)
        size = self.batch or len(x)
        batches = list(zip(x.split(size), y.split(size), strict=True))
        parameters = model.parameters
        for step in range(self.steps):
            parameters = parameters - self.lr * model.gradient(parameters, *batches[step % len(batches)])
        return model.parameters - parameters

    def infer_sent_mask(self, model: KnownModel, x: Tensor, y: Tensor) -> Observation:
        """Return the observation with `sent` set to the non-zero entries, if it is unknown and the update looks sparse.

        Args:
            x: (1, ...), a public sample.
            y: (1, ...), its target.
        """
        if self.sent is not None:
            return self
        usual = int(model.gradient(model.parameters, x, y).count_nonzero())
        sparse = 2 * int(self.update.count_nonzero()) < usual
        return replace(self, sent=(self.update != 0).to(self.update.dtype)) if sparse else self

    def with_average_gradient(self) -> Observation:
        """Return a copy that predicts updates from the average gradient instead of simulating the local steps."""
        return replace(self, simulated=False)
