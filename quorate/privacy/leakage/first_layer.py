"""Recover the input of a linear layer with a bias from the layer's gradient, in closed form."""

from __future__ import annotations

import torch
from torch import Tensor

_AGREE = 1e-3  # relative difference below which two neurons show the same input
_MOST = 512  # neurons that are compared with each other


def recover_inputs(weight: Tensor, bias: Tensor, samples: int, low: float, high: float) -> Tensor:
    """Return up to n recovered inputs (m, inputs) of a linear layer, the most certain first.

    The gradient of a neuron's weights is the sum over the samples of delta x, that of its bias the sum of delta. So for
    one sample, their quotient is x. For several, it is a sample if only that one activates the neuron, else a mixture.
    An adversary tells them apart: several neurons show the same sample, but each shows another mixture, which often
    exceeds the bounds of the data.

    For several local steps, too, a quotient is exact if only one sample has activated the neuron in all of them.

    Source: Phong, Aono, Hayashi, Wang and Moriai, "Privacy-preserving deep learning via additively homomorphic
    encryption", IEEE Transactions on Information Forensics and Security 13(5), 2018, section III.B; Boenisch, Dziedzic,
    Schuster, Shamsabadi, Shumailov and Papernot, "When the curious abandon honesty: federated learning is not private",
    EuroS&P 2023, section 4.

    Args:
        weight: (neurons, inputs), gradient of the weights.
        bias: (neurons,), gradient of the bias.
        samples: n, number of samples.
        low: the smallest value of an input.
        high: the largest value of an input.
    """
    weight, bias = weight.double(), bias.double()
    if samples == 1:  # least squares over the neurons whose entry has been sent: sparsification omits small ones
        sent = (weight != 0).double()
        return (bias @ weight / (bias.square() @ sent).clamp_min(1e-300)).unsqueeze(0)
    order = bias.abs().argsort(descending=True, stable=True)[:_MOST]
    order = order[bias[order].abs() > 1e-7 * bias.abs().max()]
    quotients = weight[order] / bias[order].unsqueeze(1)
    lengths = quotients.norm(dim=1).clamp_min(1e-30)
    distances = torch.cdist(quotients, quotients, compute_mode="donot_use_mm_for_euclid_dist")
    alike = distances <= _AGREE * torch.minimum(lengths[:, None], lengths[None])
    excess = (quotients - quotients.clamp(low, high)).norm(dim=1) / lengths
    certainty = alike.sum(1).double() - excess.clamp(max=1.0)
    chosen = list[int]()
    for each in certainty.argsort(descending=True, stable=True).tolist():
        if len(chosen) == samples:
            break
        if not alike[each, chosen].any():
            chosen.append(each)
    return quotients[chosen]
