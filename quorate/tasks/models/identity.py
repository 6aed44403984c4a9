"""The identity of a base model: the initial weights of a training run, which are neither sent nor stored."""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from torch import nn

from quorate.core.errors import RunError

KEY = "base_model"
"""The entry of `run.json` that holds a `BaseIdentity`."""
VARIABLE = "QUORATE_BASE_MODEL"
"""The environment variable that says where the base model is on this machine: a folder, or NAME@REVISION of a hub."""
IGNORE = f"to use it anyway, remove `{KEY}` from the run's run.json"


@dataclass(frozen=True)
class BaseIdentity:
    """The digests and location of a base model; all fields are empty if there is none, or it is not known.

    Args:
        name: the model's name on a hub, or the absolute path of its folder.
        revision: the commit on the hub.
        from_run: the path of the folder, relative to the run's folder.
        weights: SHA-256 of the tensors of its checkpoint.
        preprocessor: SHA-256 of its tokenizer, or of the settings of its image processor.
        frozen: SHA-256 of the frozen parameters of a model that the user's own code builds.
        frozen_stored: whether the run's `parameters.safetensors` includes the frozen parameters, so that predictions
            don't need the originals.
        is_old: whether the run keeps the compatibility rule that loads a classifier in its checkpoint's dtype.
        config: SHA-256 of its `config.json`.
    """

    name: str = ""
    revision: str = ""
    from_run: str = ""
    weights: str = ""
    preprocessor: str = ""
    frozen: str = ""
    frozen_stored: bool = False
    is_old: bool = False
    config: str = ""

    @classmethod
    def read(cls, facts: Mapping[str, Any]) -> BaseIdentity:
        """Return the identity that a `run.json` holds.

        Raises:
            RunError: if the entry is damaged.
        """
        entry = facts.get(KEY) or {}
        types = {name: type(default) for name, default in asdict(cls()).items()}
        if not isinstance(entry, Mapping) or any(
            type(entry.get(key, kind())) is not kind for key, kind in types.items()
        ):
            raise RunError(f"`{KEY}` in the run's run.json is damaged", "remove it, or copy the file again")
        return cls(**{key: value for key, value in entry.items() if key in types})

    def to_facts(self) -> dict[str, Any]:
        """Return the entry of `run.json`; {} if there is no base model."""
        entry = {key: value for key, value in asdict(self).items() if value}
        return {KEY: entry} if entry else {}

    def relative_to(self, run: Path) -> BaseIdentity:
        """Return a copy with the model folder's path relative to the run folder, so that both can be moved together."""
        if not os.path.isabs(self.name) or Path(self.name).drive != run.resolve().drive:
            return self
        return replace(self, from_run=os.path.relpath(self.name, run.resolve()))

    def require_same_base(self, run: Path, model: nn.Module) -> None:
        """Raise if adapters are to be loaded from a run that was trained on a different base model.

        Raises:
            RunError: if the model stores adapters only, and the digests differ.
        """
        if _is_stored_whole(model) or not (run / "run.json").is_file():
            return
        other = self.read(json.loads((run / "run.json").read_bytes()))
        if any(
            all(pair) and pair[0] != pair[1] for pair in ((self.weights, other.weights), (self.frozen, other.frozen))
        ):
            raise RunError(
                f"the adapters in `{run}` were trained on other weights than those of this task's base model",
                f"name the model with which that run began{other.name and f', `{other.name}`'}",
            )

    def with_frozen(self, model: nn.Module, trained_later: Collection[str] = ()) -> BaseIdentity:
        """Return a copy with the digest of the model's frozen parameters, unless a checkpoint already identifies them.

        Raises:
            RunError: if this identity already has a different digest of the frozen parameters.
        """
        if self.weights or (not self.frozen and all(each.requires_grad for each in model.parameters())):
            return self
        if any(each.is_meta for each in model.parameters()):  # of a divided model
            return self
        from quorate.tasks.models.digests import digest_frozen

        frozen = digest_frozen(model, trained_later)
        if self.frozen and frozen != self.frozen:
            raise RunError(
                "the frozen parameters of the task's model are not those with which the run began: their digest is"
                f" {frozen[:12] or 'empty'}, not {self.frozen[:12]}",
                "let the task load the same pretrained weights as at the start of the run, and freeze the same layers;"
                f" {IGNORE}",
            )
        return replace(self, frozen=frozen, frozen_stored=bool(frozen) and _is_stored_whole(model))


def _is_stored_whole(model: nn.Module) -> bool:
    """Return whether a model's state dict has all its parameters, and not only adapters."""
    return dict(model.named_parameters()).keys() <= model.state_dict().keys()
