"""Gradual unfreezing: layers that are trained only from a later step on, like a backbone after its head.

Source: Howard and Ruder, "Universal language model fine-tuning for text classification", ACL 2018, section 3.3.
"""

from __future__ import annotations

from collections.abc import Mapping
from fnmatch import fnmatchcase

from torch import nn

from quorate.core.errors import RecipeError, suggestion


def first_steps(model: nn.Module, unfreeze: Mapping[str, int]) -> dict[str, int]:
    """Return the first training step of each parameter that starts frozen, by name.

    Args:
        unfreeze: the first step for each module name, parameter name or pattern; see `quorate.tasks.Task`.

    Raises:
        RecipeError: if a name matches nothing, two of them contradict each other, or no parameter is trained at first.
    """
    first, given = dict[str, int](), dict[str, str]()
    names = {id(parameter): name for name, parameter in model.named_parameters()}
    aliases = [(name, names[id(each)]) for name, each in model.named_parameters(remove_duplicate=False)]
    for key, step in unfreeze.items():
        matching = {name for alias, name in aliases if alias.startswith(f"{key}.") or fnmatchcase(alias, key)}
        matching = matching or {name for alias, name in aliases if fnmatchcase(alias, f"{key}.*")}  # of modules
        if not matching:
            depth = key.removesuffix(".*").count(".") + 1
            known = {".".join(alias.split(".")[:depth]) for alias, _ in aliases}
            raise RecipeError(
                f"[unfreeze] `{key}` is the name of no module or parameter of the model",
                suggestion(key.removesuffix(".*"), known),
            )
        for name in sorted(matching, key=list(names.values()).index):
            if first.setdefault(name, step) != step:
                raise RecipeError(
                    f"[unfreeze] has two steps for `{name}`: {first[name]} by `{given[name]}`, and {step} by `{key}`",
                    "name each layer once",
                )
            given[name] = key
    if first and not any(each.requires_grad for name, each in model.named_parameters() if name not in first):
        step = min(first.values())
        raise RecipeError(
            f"[unfreeze] leaves nothing to train in the first {step} steps", "leave out the layer that is trained first"
        )
    return first
