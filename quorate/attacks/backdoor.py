"""Backdoor: the model predicts the target label for samples with a trigger, and is unchanged for all others.

Source: Gu, Dolan-Gavitt and Garg, "BadNets: identifying vulnerabilities in the machine learning model supply chain",
2017 (trigger pixels); Bagdasaryan, Veit, Hua, Estrin and Shmatikov, "How to backdoor federated learning", AISTATS 2020,
section 4 (model replacement).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from quorate.attacks import AdversaryView, Attack
from quorate.attacks.common.statistics import finite_
from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.tasks import Data


@dataclass(frozen=True)
class Backdoor(Attack):
    """Train on data of which some samples carry a trigger and the target label, and send a scaled update.

    Test accuracy does not change. The attack's success rate shows it: the share of triggered samples that are
    classified as the target, see `success`. With model replacement, f workers determine the average; norm clipping, and
    any rule that selects updates, prevent that. Without it (`boost = 1`), the attack is as hard to detect as
    `label_flip`.

    Args:
        target: the target label.
        share: the fraction of the worker's samples that are poisoned, in (0, 1]; they are drawn at random, at least
            one.
        size: the trigger's side length. In images, x (n, ..., h, w), it is a square in the bottom right corner; in
            other samples, x (n, ...), the last size^2 entries, or all if there are fewer.
        value: the value of the trigger's pixels; 1 is white where pixels are in [0, 1].
        boost: the factor by which the update is scaled; None: n / f, so that the average is the mean of the f forged
            updates plus the honest ones, which are small towards the end of training.

    Raises:
        RecipeError: if the share is not in (0, 1], the boost not positive, or the size or the target too small.
    """

    target: Annotated[int, Field(ge=0)] = 0
    share: Annotated[float, Field(gt=0, le=1)] = 0.5
    size: Annotated[int, Field(ge=1)] = 3
    value: Annotated[float, Field(allow_inf_nan=False)] = 1.0
    boost: Annotated[float, Field(gt=0, allow_inf_nan=False)] | None = None

    def __post_init__(self) -> None:
        if not 0 < self.share <= 1:
            raise RecipeError(f"backdoor needs a share of the samples in (0, 1], got {self.share}", "share = 0.5")
        if self.boost is not None and not 0 < self.boost < float("inf"):
            raise RecipeError(f"backdoor needs a positive boost, got {self.boost}", "boost = 1")
        if self.size < 1 or self.target < 0:
            raise RecipeError(
                f"backdoor needs a size of at least 1 and a target of at least 0, got {self.size} and {self.target}",
                "size = 3",
            )

    def add_trigger(self, x: Tensor) -> Tensor:
        """Return a copy of the samples (n, ...) with the backdoor trigger added, in the same dtype."""
        x = x.clone(memory_format=torch.contiguous_format)
        value = self.value if x.is_floating_point() else int(self.value)
        if x.dim() > 2:
            x[..., -self.size :, -self.size :] = value
        else:
            x.view(len(x), -1)[:, -(self.size**2) :] = value
        return x

    def poisoned(self, data: Data, classes: int, rand: Rand) -> Data:
        """Return a copy of the data in which a random fraction of the samples has the trigger and the target label."""
        if not len(data):
            return data
        order = torch.randperm(len(data), generator=rand.fold("backdoor").generator())
        chosen = order[: max(1, round(self.share * len(data)))].to(data.x.device)
        x, y = data.x.clone(), data.y.clone()
        x[chosen] = self.add_trigger(x[chosen])
        y[chosen.to(y.device)] = self.target
        return replace(data, x=x, y=y)

    def success(self, output: Tensor, y: Tensor) -> float:
        """Return the fraction of triggered samples of other classes that are classified as the target.

        The result is 0 if there are no such samples.

        Args:
            output: (n, classes), the model's output for `add_trigger(x)`.
            y: (n,), the true labels.
        """
        others = output[y != self.target]
        return float((others.argmax(dim=1) == self.target).double().mean()) if len(others) else 0.0

    def forge(self, view: AdversaryView) -> Tensor:
        """Return the worker's own update (d,), scaled by `boost`."""
        boost = view.n / view.f if self.boost is None else self.boost
        return finite_(view.own * boost)


EXAMPLES = (Backdoor(), Backdoor(target=1, share=1.0, size=1, boost=1.0))
