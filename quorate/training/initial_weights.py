"""Initial parameters and buffers of a model from a file, from another run, or by the first pass of lazy modules."""

from __future__ import annotations

from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import nn
from torch.nn.parameter import is_lazy

from quorate.core.errors import DataError, RecipeError
from quorate.core.prng import Rand
from quorate.tasks import Data
from quorate.tasks.models.adapters import _include_in_state_dict
from quorate.training.gradient import TaskError, apply, describe_exception


def initialize_lazy_modules(model: nn.Module, data: Data, rand: Rand) -> None:
    """Let modules such as `nn.LazyLinear` create their parameters, by a forward pass in evaluation mode.

    Raises:
        TaskError: if the pass fails, or does not reach such a module.
    """
    modes = [(module, module.training) for module in model.modules()]
    hint = "give the layer its sizes, e.g. `nn.Linear` in place of `nn.LazyLinear`"
    try:
        with torch.no_grad():
            apply(model.eval(), data.take(torch.arange(min(len(data), 2)), rand, ("trial",))[0])
    except Exception as error:
        raise TaskError(f"the model's lazy modules can't be initialized: {describe_exception(error)}", hint) from error
    for module, mode in modes:
        module.training = mode
    if left := [name for name, each in (*model.named_parameters(), *model.named_buffers()) if is_lazy(each)]:
        raise TaskError(f"`{left[0]}` belongs to a lazy module that the first samples don't reach", hint)


def load_weights(model: nn.Module, path: Path, *, part: bool = False) -> None:
    """Load parameters and buffers into a model, in place.

    Args:
        path: path of a safetensors file, or the folder of a finished run.
        part: whether the model is only a part of the model stored in the file.

    Raises:
        RecipeError: if the file can't be read.
        DataError: if it does not fit the model.
    """
    path = path / "parameters.safetensors" if path.is_dir() else path
    try:
        held = load_file(path)
    except (SafetensorError, OSError) as error:
        raise RecipeError(
            f"the weights in `{path}` can't be read: {error}",
            "safetensors.torch.save_file(model.state_dict(), 'model.safetensors')",
        ) from error
    if part:
        saved = model.state_dict()
        for name, each in model.named_parameters():
            if name in held and name not in saved and not each.requires_grad:
                raise RecipeError(
                    f"`{path}` replaces `{name}` of the base model, which a divided run with adapters would not store",
                    "continue from the folder of `quorate export RUN --format pretrained --standalone`, as `model`",
                )
        held = {name: held[name] for name in saved if name in held}
    _include_in_state_dict(model, held)
    try:
        missing, unknown = model.load_state_dict(held, strict=False)
    except RuntimeError as error:  # other shapes
        raise DataError(f"`{path}` does not fit the model: {str(error).splitlines()[-1].strip()}") from error
    loaded = {tensor.data_ptr() for name, tensor in model.state_dict().items() if name in held}
    missing = [
        name for name in missing if model.state_dict()[name].data_ptr() not in loaded
    ]  # tied weights have one name
    if missing or unknown:
        what = f"it lacks `{missing[0]}`" if missing else f"the model has no `{unknown[0]}`"
        raise DataError(f"`{path}` does not fit the model: {what}")
