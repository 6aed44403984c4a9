"""Keeps the frozen base weights of models with `peft` adapters out of their state dicts."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from torch import nn

_EXCLUDED = "_excluded_from_state"
_INCLUDED = "_included_in_state"


def store_adapters_only(model: nn.Module) -> None:
    """Exclude the frozen base parameters of a `peft` model from its state dict.

    They are recreated whenever the model is built, and can be a thousand times as large as the adapters.
    """
    for module in model.modules():
        if adapters := getattr(module, "peft_config", None):
            named = module.named_parameters(remove_duplicate=False)
            frozen = {name for name, each in named if not each.requires_grad}
            exclude_from_state_dict(module, {name for name in frozen if not adapters.keys() & set(name.split("."))})
            return


def exclude_from_state_dict(module: nn.Module, names: set[str]) -> None:
    """Register hooks that drop the named entries from a module's state dict, and ignore their absence on loading."""

    def drop_entries(own: nn.Module, state: dict[str, Any], prefix: str, metadata: Any) -> None:
        """Remove the excluded names from a state dict in place (a state dict hook)."""
        for name in names - vars(own).get(_INCLUDED, set()):
            state.pop(prefix + name, None)

    def ignore_missing_keys(_: nn.Module, keys: Any) -> None:
        """Remove the excluded names from the missing keys that `load_state_dict` reports."""
        keys.missing_keys[:] = [each for each in keys.missing_keys if not any(map(each.endswith, names))]

    vars(module)[_EXCLUDED] = names
    module.register_state_dict_post_hook(drop_entries)
    module.register_load_state_dict_post_hook(ignore_missing_keys)


def _has_excluded_entries(model: nn.Module) -> bool:
    """Return whether a model's state dict leaves out some of its parameters."""
    return any(vars(each).get(_EXCLUDED) for each in model.modules())


def _include_in_state_dict(model: nn.Module, names: Collection[str]) -> None:
    """Put parameters of the base back into the state dict, because they no longer have the base model's values."""
    for prefix, module in model.named_modules():
        own = {name for name in vars(module).get(_EXCLUDED, ()) if f"{prefix}.{name}".lstrip(".") in names}
        if own:
            from quorate.tasks.models.frozen_weights import decode_weights

            decode_weights(module, {id(module.get_parameter(name)) for name in own})
            vars(module)[_INCLUDED] = own | vars(module).get(_INCLUDED, set())


def _list_included(model: nn.Module) -> list[str]:
    """Return the names of the base's parameters that the state dict has again."""
    modules = model.named_modules()
    names = {f"{prefix}.{name}".lstrip(".") for prefix, each in modules for name in vars(each).get(_INCLUDED, ())}
    return [name for name, _ in model.named_parameters(remove_duplicate=False) if name in names]
