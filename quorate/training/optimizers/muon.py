"""Muon for the matrices of hidden layers, AdamW for all other parameters: embeddings, output layer, norms and biases.

Muon steps along the orthogonalised momentum, which a Newton-Schulz iteration approximates.

Sources: Jordan et al., "Muon: an optimizer for hidden layers in neural networks", 2024, and its code `MuonWithAuxAdam`,
from which AdamW's settings are; Liu et al., "Muon is scalable for LLM training", arXiv 2502.16982, 2025, section 2.2,
for the scale `match_rms_adamw`. With its defaults, a matrix's step is bit-identical to `torch.optim.Muon`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from fnmatch import fnmatchcase
from typing import Any, Literal

import torch
from torch import Tensor

from quorate.training.optimizer import strip_compiler_wrappers

_NOT_HIDDEN = ("*embed*", "wte", "wpe", "head", "lm_head", "classifier", "score", "scores")


class Muon(torch.optim.Optimizer):
    """Muon and AdamW as one optimizer.

    Args:
        params: the parameters to optimize, with their names; unnamed matrices count as hidden layers.
        lr: the learning rate of Muon.
        weight_decay: weight decay of all parameters, decoupled from the gradient.
        momentum: decay rate of Muon's momentum.
        nesterov: whether to use Nesterov momentum instead of heavy-ball momentum.
        ns_coefficients: coefficients of the Newton-Schulz polynomial.
        eps: the smallest norm that a matrix is divided by.
        ns_steps: number of Newton-Schulz iterations, below 100.
        adjust_lr_fn: factor of Muon's learning rate for a matrix of A rows and B columns. "original", the default:
            max(1, A / B) ** 0.5, where learning rates are near 0.02; "match_rms_adamw": 0.2 max(A, B) ** 0.5, where
            AdamW's learning rate fits.
        ns_dtype: dtype of the Newton-Schulz iteration. On processors without bfloat16 instructions, float32 takes a
            thirtieth of the time.
        adamw_lr: the learning rate of AdamW; None: `lr` if `adjust_lr_fn` is "match_rms_adamw", otherwise 0.0003.
        adamw_betas: decay rates of AdamW's moments.
        adamw: names of further modules whose matrices AdamW updates, e.g. "readout" or "out*", in addition to
            "*embed*", "wte", "wpe", "head", "lm_head", "classifier", "score" and "scores". Parameters that are not
            matrices always use AdamW.

    Raises:
        ValueError: if a setting is out of its range.
    """

    _steps_like_muon = True

    def __init__(
        self,
        params: Iterable[Tensor] | Iterable[tuple[str, Tensor]],
        lr: float = 1e-3,
        weight_decay: float = 0.1,
        momentum: float = 0.95,
        nesterov: bool = True,
        ns_coefficients: tuple[float, float, float] = (3.4445, -4.775, 2.0315),
        eps: float = 1e-7,
        ns_steps: int = 5,
        adjust_lr_fn: Literal["original", "match_rms_adamw"] | None = None,
        ns_dtype: Literal["bfloat16", "float32"] = "bfloat16",
        adamw_lr: float | None = None,
        adamw_betas: tuple[float, float] = (0.9, 0.95),
        adamw: tuple[str, ...] = (),
    ) -> None:
        """Assign the matrices of hidden layers to Muon, and all other parameters to AdamW."""
        if not lr >= 0:
            raise ValueError(f"Invalid learning rate: {lr}")
        if adjust_lr_fn not in (None, "original", "match_rms_adamw"):
            raise ValueError(f"Adjust learning rate function {adjust_lr_fn} is not supported")
        if not 0 <= momentum < 1:
            raise ValueError(f"Invalid momentum value: {momentum}")
        if not 1 <= ns_steps < 100:
            raise ValueError(f"Invalid ns_steps value: {ns_steps}")
        if ns_dtype not in ("bfloat16", "float32"):
            raise ValueError(f"Invalid ns_dtype value: {ns_dtype}")
        named = [each if isinstance(each, tuple) else ("", each) for each in params]
        hidden = [parameter.dim() == 2 and not _matches(name, (*_NOT_HIDDEN, *adamw)) for name, parameter in named]
        if adamw_lr is None:
            adamw_lr = lr if adjust_lr_fn == "match_rms_adamw" else 3e-4
        muon = {
            "params": [parameter for (_, parameter), each in zip(named, hidden, strict=True) if each],
            "lr": lr,
            "weight_decay": weight_decay,
            "momentum": momentum,
            "nesterov": nesterov,
            "ns_coefficients": ns_coefficients,
            "eps": eps,
            "ns_steps": ns_steps,
            "adjust_lr_fn": adjust_lr_fn,
            "ns_dtype": ns_dtype,
        }
        others = strip_compiler_wrappers(torch.optim.AdamW)(
            [{"params": [parameter for (_, parameter), each in zip(named, hidden, strict=True) if not each]}],
            lr=adamw_lr,
            betas=adamw_betas,
            weight_decay=weight_decay,
        )
        super().__init__([muon, others.param_groups[0]], {})

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Step once; call a closure first, if there is one, and return its result."""
        result = None
        if closure is not None:
            with torch.enable_grad():
                result = closure()
        hidden, others = self.param_groups
        for parameter in hidden["params"]:
            if parameter.grad is not None:
                self._step(parameter, parameter.grad, hidden)
        if others["params"]:
            adamw = strip_compiler_wrappers(torch.optim.AdamW)([others])
            adamw.state = self.state
            adamw.step()
        return result

    def _step(self, parameter: Tensor, gradient: Tensor, group: dict[str, Any]) -> None:
        """Update one matrix in place with its orthogonalised momentum and decoupled weight decay."""
        state, momentum = self.state[parameter], group["momentum"]
        if "momentum_buffer" not in state:
            state["momentum_buffer"] = torch.zeros_like(gradient)
        mean = state["momentum_buffer"].lerp_(gradient, 1 - momentum)
        update = gradient.lerp(mean, momentum) if group["nesterov"] else mean
        update = orthogonalise(
            update.to(getattr(torch, group["ns_dtype"]), copy=True),
            group["ns_coefficients"],
            group["ns_steps"],
            group["eps"],
        )
        rows, columns = parameter.shape
        matched = group["adjust_lr_fn"] == "match_rms_adamw"
        scale = 0.2 * math.sqrt(max(rows, columns)) if matched else math.sqrt(max(1, rows / columns))
        parameter.mul_(1 - group["lr"] * group["weight_decay"]).add_(update, alpha=-group["lr"] * scale)


def _matches(name: str, patterns: Iterable[str]) -> bool:
    """Return whether any module name in a parameter's dotted name matches one of the glob patterns."""
    return any(fnmatchcase(module, pattern) for module in name.split(".")[:-1] for pattern in patterns)


def orthogonalise(matrix: Tensor, coefficients: tuple[float, float, float], steps: int, eps: float) -> Tensor:
    """Orthogonalise U D V^T by Newton-Schulz, overwriting it: return U S V^T with S between about 0.7 and 1.2."""
    a, b, c = coefficients
    wide = matrix.T if len(matrix) > matrix.shape[1] else matrix
    wide.div_(wide.norm().clamp(min=eps))
    for _ in range(steps):
        gram = wide @ wide.T
        wide = torch.addmm(wide, torch.addmm(gram, gram, gram, beta=b, alpha=c), wide, beta=a)
    return wide.T if len(matrix) > matrix.shape[1] else wide
