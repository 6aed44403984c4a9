"""Keeps the frozen base weights of models with `peft` adapters out of their state dicts."""

from __future__ import annotations

from typing import Any

from torch import nn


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

    def drop_entries(_: nn.Module, state: dict[str, Any], prefix: str, metadata: Any) -> None:
        """Remove the excluded names from a state dict in place (a state dict hook)."""
        for name in names:
            state.pop(prefix + name, None)

    def ignore_missing_keys(_: nn.Module, keys: Any) -> None:
        """Remove the excluded names from the missing keys that `load_state_dict` reports."""
        keys.missing_keys[:] = [each for each in keys.missing_keys if not any(map(each.endswith, names))]

    module.register_state_dict_post_hook(drop_entries)
    module.register_load_state_dict_post_hook(ignore_missing_keys)
