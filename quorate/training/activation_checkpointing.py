"""Activation checkpointing: some modules keep only their inputs, and are computed again in the backward pass.

The modules are wrapped only during the forward pass of a training step, so that copies, evaluations and exports of the
model are not affected.

Source: Chen, Xu, Zhang and Guestrin, "Training deep nets with sublinear memory cost", 2016, section 4.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from fnmatch import fnmatchcase
from functools import partial
from typing import Any, Literal

import torch
from torch import Tensor, nn

from quorate.core.errors import RecipeError, suggestion
from quorate.training.call_mode import find_tensors

SETTING = "[training] `checkpoint_activations`"
_NAME_OTHERS = 'name other modules or classes, such as checkpoint_activations = ["encoder.layers.*"], or leave it out'
_COMPARED = 256  # entries of each output
_ROUNDING = 1e-2  # of a repeated forward pass on a GPU in half precision, relative


class ActivationCheckpoints:
    """Activation checkpointing for selected modules of a model: they are recomputed in the backward pass.

    Args:
        model: The model.
        chosen: True for the model's blocks, or a list of module names, name patterns or class names.
        changing: The names of the buffers and frozen parameters that a forward pass changes.

    Raises:
        RecipeError: If no module is found, or one of them would change its state twice in a step.
    """

    def __init__(self, model: nn.Module, chosen: Literal[True] | Sequence[str], changing: Collection[str] = ()) -> None:
        """Select the named modules to recompute (True: the model's blocks), and check that they are stateless."""
        self.modules = _find_blocks(model) if chosen is True else _find_named(model, chosen)
        self._verified = set[bool]()
        self._differing: str | None = None
        _require_stateless(model, self.modules, changing)

    @contextmanager
    def apply(self, is_weighted: bool = False, *, verify: bool = True) -> Iterator[None]:
        """Checkpoint the modules within the context; the first pass checks that recomputing gives the same outputs.

        Args:
            is_weighted: Whether loss terms are reweighted in this pass, which a recomputed module would miss.
            verify: Whether this pass may serve as the first pass, which is checked; see `verify`.
        """
        is_first = verify and is_weighted not in self._verified
        before = [(module, vars(module).get("forward")) for module in self.modules.values()]
        for name, module in self.modules.items():
            vars(module)["forward"] = partial(self._call_checkpointed, name, module.forward, is_first)
        try:
            yield
            if is_first:
                self._verified.add(is_weighted)
        finally:
            for module, forward in before:
                del vars(module)["forward"]
                if forward is not None:
                    vars(module)["forward"] = forward

    def verify(self) -> None:
        """Raise a RecipeError if a module gave another output in the backward pass, so that its gradient is wrong."""
        if self._differing is not None:
            raise RecipeError(
                f"{SETTING} computes `{self._differing}` twice, and it gave two different outputs: it has a state or a"
                " random generator of its own",
                _NAME_OTHERS,
            )

    def _call_checkpointed(
        self, name: str, forward: Callable[..., Any], compare: bool, /, *args: Any, **named: Any
    ) -> Any:
        """Run a module's `forward` under torch's `checkpoint`; if `compare`, record a recomputation that differs."""
        from torch.utils.checkpoint import checkpoint, set_checkpoint_early_stop

        if not torch.is_grad_enabled():
            return forward(*args, **named)
        first, keys, count = list[list[Tensor]](), list(named), len(args)

        def compute(*given: Any) -> Any:
            """Call `forward` with the flattened arguments, and compare a recomputed output with the first one."""
            output = forward(*given[:count], **dict(zip(keys, given[count:], strict=True)))
            if compare:
                first.append(_sample_entries(output))
                if len(first) > 1 and not _are_close(first[0], first.pop()):
                    self._differing = name
            return output

        # All arguments are positional, as `checkpoint` takes some keywords itself, and ignores the others' devices.
        with set_checkpoint_early_stop(not compare):
            return checkpoint(
                compute, *(_drop_cache(name, each) for each in (*args, *named.values())), use_reentrant=False
            )


def _drop_cache(name: str, argument: Any) -> Any:
    """Drop an empty key-value cache of `transformers`, as its own checkpointing does: it would grow twice."""
    caches = sys.modules.get("transformers.cache_utils")
    if caches is None or not isinstance(argument, caches.Cache):
        return argument
    if argument.get_seq_length():
        raise RecipeError(f"{SETTING} can't compute `{name}` twice, because it adds to a key-value cache", _NAME_OTHERS)
    return None


def _sample_entries(output: Any) -> list[Tensor]:
    """Return a copy of some entries of each tensor in a module's output."""
    tensors = (each.detach() for each in find_tensors(output) if each.layout == torch.strided and not each.is_nested)
    return [each.flatten()[:: each.numel() // _COMPARED | 1].float().nan_to_num(0, 0, 0) for each in tensors]


def _are_close(first: Sequence[Tensor], second: Sequence[Tensor]) -> bool:
    """Return whether corresponding tensors have equal shapes and differ, in relative norm, only by rounding."""
    return [each.shape for each in first] == [each.shape for each in second] and all(
        (one - other).norm() <= _ROUNDING * one.norm() for one, other in zip(first, second, strict=True)
    )


def _find_blocks(model: nn.Module) -> dict[str, nn.Module]:
    """Return the entries of a model's outermost `nn.ModuleList`s, or else `nn.Sequential`s, that have submodules."""
    for kind in (nn.ModuleList, nn.Sequential):
        entries = {id(each) for module in model.modules() if isinstance(module, kind) for each in module}
        found = {
            name: each
            for name, each in model.named_modules()
            if id(each) in entries and _has_forward(each) and any(True for _ in each.children())
        }
        if found:
            return _keep_outermost(found)
    raise RecipeError(
        f"{SETTING} finds no blocks: no `nn.ModuleList` or `nn.Sequential` of the model holds modules with layers",
        _NAME_OTHERS,
    )


def _find_named(model: nn.Module, keys: Sequence[str]) -> dict[str, nn.Module]:
    """Return the modules that match the given names, patterns or class names; a container yields its entries."""
    modules, found = dict(list(model.named_modules())[1:]), dict[str, nn.Module]()
    for key in keys:
        matching = [name for name, each in modules.items() if fnmatchcase(name, key) or type(each).__name__ == key]
        inner = {
            name: each
            for outer in matching
            for name, each in modules[outer].named_modules(prefix=outer)
            if _has_forward(each)
        }
        if not inner:
            known = {*modules, *(type(each).__name__ for each in modules.values())}
            raise RecipeError(f"{SETTING}: `{key}` is not a module or class of the model", suggestion(key, known))
        found |= inner
    return _keep_outermost(found)


def _has_forward(module: nn.Module) -> bool:
    """Return whether a module has a forward pass, unlike a container."""
    return type(module).forward is not nn.Module.forward


def _keep_outermost(modules: dict[str, nn.Module]) -> dict[str, nn.Module]:
    """Drop the modules that are nested in another of the given modules."""

    def is_inner(name: str) -> bool:
        """Return whether an ancestor of the named module is among the given modules."""
        return any(name[:place] in modules for place, letter in enumerate(name) if letter == ".")

    return {name: each for name, each in modules.items() if not is_inner(name)}


def _require_stateless(model: nn.Module, modules: dict[str, nn.Module], changing: Collection[str]) -> None:
    """Reject modules with running statistics, which recomputation would update twice per batch."""
    states = {id(each): name for name, each in (*model.named_buffers(), *model.named_parameters()) if name in changing}
    for name, module in modules.items():
        for each in (*module.buffers(), *module.parameters()):
            if id(each) in states:
                raise RecipeError(
                    f"{SETTING} computes `{name}` twice, so that `{states[id(each)]}` would be updated twice in a step",
                    "name only modules without running statistics, or use torch.nn.GroupNorm for batch normalisation",
                )
