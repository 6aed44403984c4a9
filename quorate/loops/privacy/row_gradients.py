"""Computes and clips the gradient of each person in a batch, by Opacus's hooks on the script's own backward pass.

A row's gradient is that of its own terms in the loss, without the mean's denominator or a constant factor. With class
weights or padding, the denominator depends on the other rows, which must not change this row's gradient.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from math import isclose
from typing import Any

import torch
from opacus.grad_sample.grad_sample_module import GradSampleHooks
from opacus.optimizers import DPOptimizer
from opacus.validators import ModuleValidator
from torch import Tensor, nn
from torch.autograd.graph import GradientEdge, get_gradient_edge

from quorate.core.errors import QuorateError
from quorate.core.torch_internals import has_backward_hooks, has_saved_tensor
from quorate.loops.losses.means import Mean, find_means
from quorate.loops.losses.steps import is_uneven
from quorate.loops.privacy import independence
from quorate.loops.privacy.batches import LOADER, Draw
from quorate.loops.script.backward import watch_backward
from quorate.loops.script.hooks import replace_attributes
from quorate.loops.script.opacus_internals import count_open_passes
from quorate.privacy.differential.example_level import check_model
from quorate.training.call_mode import find_tensors

_WEIGHTS = ("weight", "pos_weight")
_PROBED = 3  # batches with several rows


def require_supported_model(model: nn.Module) -> None:
    """Raise a `QuorateError` for a layer that mixes rows, or whose rows' gradients Opacus can't compute."""
    for name, module in model.named_modules():
        validator = ModuleValidator.VALIDATORS.get(type(module))
        has_own_buffers = next(module.buffers(recurse=False), None) is not None
        is_trained = any(each.requires_grad for each in module.parameters(recurse=False))
        if (validator is not None and validator(module)) or (is_trained and has_own_buffers):
            raise QuorateError(
                f"`privacy` needs the gradient of each row by itself, which Opacus can't compute for `{name}`, a"
                f" {type(module).__name__}",
                "call `model = opacus.validators.ModuleValidator.fix(model)` before you make the optimizer",
            )
    check_model(model)


class RowGradients:
    """Watches the forward and the backward pass of each drawn batch, until `stack` is closed.

    The hooks are there only from a draw to its step, so validations and copies of the model never meet them.
    """

    def __init__(self, model: nn.Module, trained: Sequence[Any], max_norm: float, stack: ExitStack) -> None:
        self._model = model
        self._trained = trained
        self._max_norm = max_norm
        self._step = stack.enter_context(ExitStack())
        self._draw: Draw | None = None
        self._hooks: Any = None
        self._outputs: list[GradientEdge] = []
        self._scale: float | None = None
        self._ratios: list[float] = []
        self._probed = 0
        self.has_weights = False
        """Whether a loss of PyTorch has had weights for classes or rows."""
        self.has_dropped = False
        """Whether a person's gradient was not finite, and has counted as zero."""
        stack.enter_context(watch_backward(self._watch_pass))

    @property
    def has_batch(self) -> bool:
        """Whether a batch has been drawn that no step has used."""
        return self._draw is not None

    def begin(self, draw: Draw) -> None:
        """Watch the script's work on a batch."""
        self.end()
        self._draw = draw
        self._hooks = GradSampleHooks(self._model, loss_reduction="sum", strict=False)
        self._step.callback(self._hooks.cleanup)
        for layer in self._hooks.iterate_submodules(self._model):
            self._step.callback(vars(layer).pop, "activations", None)
            self._step.callback(vars(layer).pop, "max_batch_len", None)
            if has_backward_hooks(layer):  # Opacus's recurrent layers leave that to their parts
                self._step.enter_context(layer.register_forward_hook(self._note_output))
        for module in self._model.modules():
            if getattr(module, "inplace", False) is True:  # PyTorch's backward hooks forbid that
                self._step.enter_context(replace_attributes(module, inplace=False))

    def end(self) -> None:
        """Remove the hooks, and forget the batch."""
        self._step.close()
        self._draw = None
        self._scale = None
        self._outputs = []

    def _note_output(self, layer: nn.Module, _: Any, output: Any) -> None:
        assert self._draw is not None
        if not self._hooks.hooks_enabled or self._scale is not None:  # Opacus runs some layers again
            return
        for each in find_tensors(output):
            if not each.requires_grad:
                continue
            kind = type(layer).__name__
            if not layer.training:
                raise QuorateError(
                    f"Opacus ignores a `{kind}` in evaluation mode", "call `model.train()` in each epoch"
                )
            rows = len(self._draw.people)
            if each.shape[:1] != (rows,):
                raise QuorateError(
                    f"`split_work` has drawn {rows} rows, but a `{kind}` has an output of shape {list(each.shape)}",
                    "pass the whole batch through the model, with its rows on the first axis of each trained layer;"
                    " validate within `torch.no_grad()`",
                )
            self._outputs.append(get_gradient_edge(each))

    @contextmanager
    def _watch_pass(self, losses: Sequence[Tensor], keeps_graph: bool) -> Iterator[None]:
        if self._draw is None:
            yield
            return
        if self._scale is not None or len(losses) != 1:
            raise QuorateError("with `privacy`, a step has one batch and one call of `backward()`", LOADER)
        (loss,) = losses
        means = find_means(loss, keeps_nodes=True)
        self._scale = self._find_scale(means)
        independence.require_only_trained(loss, set(map(id, self._trained)))
        is_probed = self._probed < _PROBED and len(self._draw.people) > 1 and bool(self._outputs)
        gradients: dict[int, Tensor] = {}
        with ExitStack() as stack:
            stack.enter_context(warnings.catch_warnings())
            warnings.filterwarnings("ignore", "Full backward hook is firing")  # inputs need no gradient
            if is_probed:
                self._probe(loss, means)
                for place, each in enumerate(self._trained):
                    stack.enter_context(each.register_hook(partial(_keep_gradient, gradients, place)))
            yield
        self._require_whole_gradient(gradients)

    def _find_scale(self, means: Sequence[Mean]) -> float:
        """Return the factor that turns the loss into a plain sum of its main mean's terms."""
        if not means or any(each.denominator is None for each in means):
            raise QuorateError(
                "Quorate can't see the mean in the loss, as in a compiled or custom function, or in a sum that is not"
                " divided at the end, so it can't tell each row's gradient",
                independence.PER_ROW,
            )
        main = max(means, key=lambda each: abs(each.factor))
        if not main.denominator or not main.factor:
            return 0.0
        scale = main.denominator / abs(main.factor)
        ratios = [scale * each.factor / (each.denominator or 1.0) for each in means]
        self._ratios = self._ratios or ratios
        are_fixed = len(ratios) == len(self._ratios) and all(map(partial(isclose, rel_tol=1e-4), ratios, self._ratios))
        are_uneven = len({each.denominator for each in means}) > 1 and any(map(is_uneven, means))
        if are_uneven or not are_fixed:
            raise QuorateError(
                "the loss adds means whose weights change from batch to batch, so that a row's gradient may depend on"
                " the other rows",
                'add the terms of each row first, with `reduction="none"`, and take one mean of the result',
            )
        return scale

    def _probe(self, loss: Tensor, means: Sequence[Mean]) -> None:
        self._probed += 1
        self.has_weights |= any(has_saved_tensor(each.node, name) for each in means for name in _WEIGHTS)
        self._hooks.disable_hooks()
        independence.require_separate_rows(loss, means, self._outputs)
        independence.require_only_means(loss, means, self._outputs)
        self._hooks.enable_hooks()

    def _require_whole_gradient(self, gradients: dict[int, Tensor]) -> None:
        """Raise if the rows' gradients are incomplete, or don't add up to some of the parameters' gradients."""
        if any(map(count_open_passes, self._trained)):
            raise QuorateError(
                "the model has had a forward pass that is no part of the loss, so Opacus loses the rows' gradients",
                "compute what you only print within `torch.no_grad()`",
            )
        sums = []
        for place, gradient in gradients.items():
            rows = self._trained[place].grad_sample
            sums.append(torch.zeros_like(gradient) if rows is None else rows.sum(0))
        error = QuorateError(
            "a part of the gradient belongs to no row, as with a penalty on the weights, or with a weight that is used"
            " outside its layer; clipping would drop that part",
            "use the optimizer's `weight_decay`, and use each weight only by calling its layer",
        )
        if gradients:
            independence.require_close(list(gradients.values()), sums, error)

    @torch.no_grad()
    def take(self) -> Tensor:
        """Return the sum (d,) of the people's clipped gradients in host memory, and end the batch."""
        if self._draw is None or self._scale is None:
            raise QuorateError("with `privacy`, each step needs the gradient of a batch that Quorate has drawn", LOADER)
        used = [each for each in self._trained if each.grad_sample is not None]
        sums = {}
        if used and self._scale and not self._draw.is_empty:
            sums = dict(zip(map(id, used), self._clip(used, self._draw.people, self._scale), strict=True))
        self.end()
        parts = [sums.get(id(each), torch.zeros_like(each)).flatten().double().cpu() for each in self._trained]
        return torch.cat(parts)

    def _clip(self, parameters: Sequence[Any], people: Tensor, scale: float) -> list[Tensor]:
        # Stand-ins in float32, since a clipping factor in bfloat16 may round upwards.
        stand_ins: list[Any] = []
        for each in parameters:
            dtype = torch.promote_types(each.dtype, torch.float32)
            stand_ins.append(torch.empty(0, dtype=dtype, device=each.device, requires_grad=True))
            stand_ins[-1].grad_sample = _average_by_person(each.grad_sample.to(dtype), people)
        totals = [each.grad_sample.reshape(len(each.grad_sample), -1).sum(1).cpu() for each in stand_ins]
        is_faulty = ~torch.stack(totals).isfinite().all(0)
        if is_faulty.any():  # a lost step would show that these people were drawn
            self.has_dropped = True
            for each in stand_ins:
                each.grad_sample[is_faulty.to(each.device)] = 0
        # Clipping at a lower norm spares a pass over all rows' gradients to scale them.
        clipper = DPOptimizer(
            torch.optim.SGD(stand_ins, lr=0.0),
            noise_multiplier=0.0,
            max_grad_norm=self._max_norm / scale,
            expected_batch_size=None,
            loss_reduction="sum",
        )
        clipper.clip_and_accumulate()
        return [each.summed_grad * scale for each in stand_ins]


def _keep_gradient(gradients: dict[int, Tensor], place: int, gradient: Tensor) -> None:
    gradients[place] = gradient.to_dense().clone()


def _average_by_person(rows: Tensor, people: Tensor) -> Tensor:
    """Return the mean of each person's gradients, given those of the rows."""
    counts = people.bincount().to(rows.device)
    if len(counts) == len(people):
        return rows
    sums = rows.new_zeros(len(counts), *rows.shape[1:]).index_add_(0, people.to(rows.device), rows)
    return sums.div_(counts.view(-1, *[1] * (rows.dim() - 1)))
