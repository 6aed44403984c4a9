"""Recover the labels of samples from the gradient of a classifier's last bias.

For the cross-entropy, that gradient is the mean over the samples of softmax(output) minus the one-hot label.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from scipy.optimize import nnls
from torch import Tensor, nn

from quorate.privacy.leakage.known_model import KnownModel


def last_bias(model: KnownModel, x: Tensor, y: Tensor) -> str | None:
    """Return the name of the output bias whose gradient reveals the labels; None if there is none.

    That is decided on public samples: only for a bias of logits under the cross-entropy, the gradient has this form.

    Args:
        x: (m, ...), public samples.
        y: (m, ...), their labels.
    """
    if y.is_floating_point():
        return None
    calls = model.calls(nn.Linear, x)
    if not calls or calls[-1].bias is None:
        return None
    probabilities, name = _probabilities(model, x), calls[-1].bias
    with torch.enable_grad():  # `torch.func` can't run all models, such as those with packed sequences
        flat = model.parameters.clone().requires_grad_()
        (gradient,) = torch.autograd.grad(model.loss(flat, x, y), flat)
    shown = model.layout.views(gradient)[name]
    shown = shown - model.objective.l2 * model.layout.views(model.parameters)[name]
    if probabilities.shape[1:] != shown.shape or int(y.max()) >= len(shown) or int(y.min()) < 0:
        return None
    expected = probabilities.mean(0) - torch.bincount(y.reshape(-1), minlength=len(shown)) / y.numel()
    return name if torch.allclose(shown, expected.to(shown.dtype), atol=1e-4) else None


def recover_labels(
    models: Sequence[tuple[KnownModel, float]], bias: Tensor, count: int, x: Tensor, y: Tensor
) -> Tensor:
    """Recover a batch's labels (count,), sorted, from the gradient of the last bias.

    One label is exact: only its entry is negative. For more, the mean of the softmax is unknown. It is taken from
    public samples of each class, and the shares of the classes solve linear equations, without negative shares.

    Source: Zhao, Mopuri and Bilen, "iDLG: improved deep leakage from gradients", 2020, section 3.1, for one label;
    Wainakh, Ventola, Muessig, Keim, Garcia Cordero, Zimmer, Grube, Kersting and Muehlhaeuser, "User-level label leakage
    from gradients in federated learning", PoPETs 2022(2), section 4, for counts with auxiliary knowledge.

    Args:
        models: pairs of a model at known parameters and the fraction of the local steps that it represents.
        bias: (classes,), the mean gradient of the last bias.
        count: number of labels.
        x: (m, ...), public samples.
        y: (m, ...), their labels.
    """
    if count == 1:
        return bias.argmin().unsqueeze(0)
    probabilities = torch.stack([share * _probabilities(model, x).double() for model, share in models]).sum(0)
    classes, flat = len(bias), y.reshape(-1)
    means = probabilities.mean(0).repeat(classes, 1)
    for each in flat.unique().tolist():
        means[each] = probabilities[flat == each].mean(0)
    # The columns are what a batch of one class would show; shares of classes sum to 1.
    equations = torch.cat([means.T - torch.eye(classes, dtype=torch.float64), torch.ones(1, classes).double()])
    shares, _ = nnls(equations.numpy(), torch.cat([bias.double(), torch.ones(1).double()]).numpy())
    return torch.repeat_interleave(torch.arange(classes), apportion(torch.from_numpy(shares), count))


def apportion(shares: Tensor, count: int) -> Tensor:
    """Round class proportions (classes,) to integers that sum to `count`, by the largest remainder method."""
    exact = shares * (count / shares.sum()) if float(shares.sum()) > 0 else torch.full_like(shares, count / len(shares))
    whole = exact.floor().long()
    missing = count - int(whole.sum())
    whole[(exact - whole).argsort(descending=True, stable=True)[:missing]] += 1
    return whole


def _probabilities(model: KnownModel, x: Tensor) -> Tensor:
    """Return the softmax of each output (m, classes), of which a sample may have several."""
    outputs = model.outputs(x)
    return outputs.movedim(1, -1).reshape(-1, outputs.shape[1]).softmax(1) if outputs.dim() > 1 else outputs
