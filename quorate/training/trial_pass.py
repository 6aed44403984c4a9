"""Keeps a pass that a plain loop would not make from changing the user's model or loss.

`isolate` is for trials that are made once. `Rollback` is for passes that may be made in every step.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from quorate.core import global_generators
from quorate.core.memory import is_large, scale_size
from quorate.core.model_draws import seed_others
from quorate.core.torch_internals import TENSOR_TABLES
from quorate.training.frozen_state import UndoneWrites
from quorate.training.saved_state import (
    Saved,
    SavedAttributes,
    SavedContainer,
    SavedTensor,
    has_values,
    is_small,
    restore_changed,
)

_MOST_COPIED = 1 << 23  # bytes of a model that is copied in advance, which is faster than watching it for writes


@contextmanager
def isolate(
    module: object, seed: int = 0, changing: Collection[str] = (), *, keep_attributes: bool = False
) -> Iterator[None]:
    """Seed the global generators; afterwards restore them, and a module's attributes, parameters and buffers.

    The tensors of a large model are not copied, unless the pass writes to them.

    Args:
        module: A model, a loss, or an `Objective` of both. Lazy modules must be initialised.
        changing: Names of parameters and buffers that the forward pass is known to change.
        keep_attributes: Leave plain attributes as the forward pass has set them.
    """
    attributes = SavedAttributes(module)
    modules = attributes.modules
    parameters = [each for owner in modules for each in owner.parameters(recurse=False)]
    buffers = [each for owner in modules for each in owner.buffers(recurse=False)]
    device = next((each.device for each in parameters if not each.is_meta), "cpu")
    with ExitStack() as stack:
        tensors: list[Tensor] = [*parameters, *buffers]
        if not keep_attributes:
            stack.callback(attributes.restore)
            tensors += attributes.large_tensors
        stack.enter_context(_preserve_registration(modules, parameters))
        stack.enter_context(_preserve_values(tensors, _list_written(module, changing)))
        stack.enter_context(global_generators.seed_temporarily(seed, device))
        stack.enter_context(seed_others(seed))
        yield


def _list_written(module: object, changing: Collection[str]) -> list[Tensor]:
    """Return the named tensors, and those that torch's layers may write to where `UndoneWrites` doesn't see it."""
    if not isinstance(module, nn.Module):
        return []
    written = [each for name, each in (*module.named_parameters(), *module.named_buffers()) if name in changing]
    written += [each for each in module.buffers() if _is_dense(each) and is_small(each)]  # running statistics
    for layer in module.modules():
        if isinstance(layer, nn.Embedding | nn.EmbeddingBag) and layer.max_norm is not None:
            written.append(layer.weight)
    return written


def _is_dense(tensor: Tensor) -> bool:
    """Return whether a parameter or buffer, which may be of a subclass, has values that can be copied and compared."""
    return tensor.layout == torch.strided and not (tensor.is_meta or tensor.is_nested or is_lazy(tensor))


@contextmanager
def _preserve_registration(modules: Sequence[nn.Module], parameters: Sequence[nn.Parameter]) -> Iterator[None]:
    """Give modules their parameters and buffers back on exit, and parameters their memory and gradients."""
    registries = [getattr(module, name) for module in modules for name in TENSOR_TABLES]
    saved = [SavedContainer(each) for each in registries if isinstance(each, dict)]  # TorchScript has its own type
    before = [(each, each.data, each.grad, each.requires_grad) for each in parameters]
    try:
        yield
    finally:
        restore_changed(saved)
        for parameter, data, gradient, is_trained in before:
            parameter.data = data
            parameter.grad = gradient
            parameter.requires_grad = is_trained


@contextmanager
def _preserve_values(tensors: Sequence[Tensor], written: Sequence[Tensor]) -> Iterator[None]:
    """Restore the values of tensors on exit; if they are large together, only `written` are copied in advance."""
    watched = {id(each): each for each in tensors if has_values(each)}
    size = sum(each.nbytes for each in watched.values())
    if scale_size(size) <= _MOST_COPIED and not is_large(size):
        written = [*written, *watched.values()]
    copied = {id(each): each for each in written if _is_dense(each)}
    watched = {key: each for key, each in watched.items() if key not in copied}
    saved: list[Saved] = [SavedTensor(each) for each in copied.values()]
    with ExitStack() as stack:
        stack.callback(restore_changed, saved)
        if watched:
            stack.enter_context(UndoneWrites({str(key): each for key, each in watched.items()}))
        yield


class Rollback:
    """Undoes what recurring passes do to plain attributes; it costs nothing once a pass has changed none.

    Parameters and buffers are left alone: each pass takes them from the flat parameters.

    Args:
        module: A model, a loss, or an `Objective` of both.
    """

    def __init__(self, module: object) -> None:
        self._module = module
        self._has_state: bool | None = None

    @contextmanager
    def attempt(self) -> Iterator[Callable[[], None]]:
        """Undo the pass within the context if it raises an exception, or if the yielded function is called."""
        if self._has_state is False:
            yield lambda: None
            return
        saved = SavedAttributes(self._module)

        def undo() -> None:
            """Restore the attributes."""
            if saved.list_changed():
                self._has_state = True
                saved.restore()

        try:
            yield undo
        except Exception:
            undo()
            raise
        if self._has_state is None:
            self._has_state = bool(saved.list_changed())

    @contextmanager
    def discard(self) -> Iterator[None]:
        """Undo the pass within the context in any case."""
        with self.attempt() as undo:
            yield
            undo()
