"""Recover the tokens of a text or table (words, products, ...) from the gradient of an embedding layer."""

from __future__ import annotations

import torch
from torch import Tensor


def recover_tokens(gradient: Tensor) -> Tensor:
    """Return the ids (k,) of the tokens that occur in the samples, from the embedding gradient; order is lost.

    Only the rows of these tokens have a gradient. Where every row has one, from noise or from an output layer with the
    same weights, the norms of the rows are divided at the largest ratio between neighbours.

    Source: Melis, Song, De Cristofaro and Shmatikov, "Exploiting unintended feature leakage in collaborative learning",
    S&P 2019, section 4.1.

    Args:
        gradient: (tokens, dimension).
    """
    norms = gradient.double().norm(dim=1)
    if not bool((norms > 0).all()) or len(norms) < 2:
        found: Tensor = (norms > 0).nonzero()[:, 0]
        return found
    values, order = norms.sort(descending=True, stable=True)
    end = int((values[:-1] / values[1:]).argmax()) + 1
    return torch.sort(order[:end]).values


def token_f1_score(found: Tensor, true: Tensor) -> float:
    """Return the F1 score, in [0, 1], of the recovered token set against the true one."""
    right = int(torch.isin(found, true).sum())
    return 2 * right / max(1, len(found) + len(true))
