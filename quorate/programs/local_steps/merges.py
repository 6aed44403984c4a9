"""How a worker of `local_sgd` or `diloco` continues from a common model that arrives some steps late.

Sources: `Blend` from Douillard et al., "Streaming DiLoCo with overlapping communication", arXiv 2501.18512, 2025,
section 2.3; `KeepProgress` from Shen, Xu, Liu, Chen and Cheng, "Faster distributed deep net training: computation and
communication decoupled stochastic gradient descent", IJCAI 2019, algorithm 1.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, Protocol

import torch
from torch import Tensor

from quorate.core.flat_views import read_slice

MergeName = Literal["blend", "keep_progress"]


class Merge(Protocol):
    """A rule for a worker's parameters after a round."""

    sent: dict[int, Tensor]
    """The values with which each fragment in transit was sent, if the rule needs them."""

    def remember(self, fragment: int, local: Tensor, place: slice, like: Tensor) -> None:
        """Note that a fragment, which is a slice of the parameters (d,), is being sent; `like` gives the device."""

    def __call__(self, common: Tensor, now: Tensor, fragment: int, part: slice, buffers: int = 0) -> Tensor:
        """Return the worker's new values (n,) for a part of a fragment.

        Args:
            common: The new values (n,) of the common model, which are donated.
            now: The worker's present values (n,).
            part: The slice of the fragment that both hold.
            buffers: The number of their last entries that are running statistics.
        """


class Blend:
    """Keeps a fraction of the worker's own parameters; the rest of its progress during the overlap is lost."""

    def __init__(self, keep: float) -> None:
        self.sent: dict[int, Tensor] = {}
        self._keep = keep

    def remember(self, fragment: int, local: Tensor, place: slice, like: Tensor) -> None:
        """Do nothing, since the rule needs only the present values."""

    def __call__(self, common: Tensor, now: Tensor, fragment: int, part: slice, buffers: int = 0) -> Tensor:
        """Return `keep` times the worker's values, plus 1 - `keep` times the common ones."""
        if not self._keep:
            return common
        return common.lerp_(now, self._keep)


class KeepProgress:
    """Adds the worker's progress during the overlap to the common model, so that it leaves with the next change."""

    def __init__(self, sent: Mapping[int, Tensor] | None = None) -> None:
        self.sent = dict(sent or {})

    def remember(self, fragment: int, local: Tensor, place: slice, like: Tensor) -> None:
        """Copy the values of a fragment."""
        self.sent[fragment] = read_slice(local, place, like.new_empty(place.stop - place.start))

    def __call__(self, common: Tensor, now: Tensor, fragment: int, part: slice, buffers: int = 0) -> Tensor:
        """Return the common values, plus the worker's values less those that it has sent."""
        merged = (common - self.sent[fragment][part].to(common)).add_(now)
        if buffers:
            tail = slice(-buffers, None)
            is_negative = (merged[tail] < 0) & (now[tail] >= 0) & (common[tail] >= 0)  # as no variance may become
            merged[tail] = torch.where(is_negative, common[tail], merged[tail])
        return merged


def make_merge(name: MergeName, keep: float, sent: Mapping[int, Tensor] | None = None) -> Merge:
    """Return the rule for the settings `merge` and `keep`."""
    if name == "blend":
        return Blend(keep)
    return KeepProgress(sent)
