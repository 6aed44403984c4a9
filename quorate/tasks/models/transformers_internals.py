"""The private members of transformers that Quorate uses, which any of its releases may change.

This module does not import transformers.
"""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from quorate.core.library_versions import make_missing_error, require_attributes

SOURCE_KEY = "_name_or_path"
"""The key that a saved configuration may have for the place from which its model was loaded."""
SALTED_HASH = "_original_object_hash"
"""An attribute of a `GenerationConfig` that differs in each process."""

# Methods of `Trainer` that Quorate wraps; whoever does so first calls `require_attributes`.
LOG_SAVE_EVALUATE = "_maybe_log_save_evaluate"
SAVE_CHECKPOINT = "_save_checkpoint"
LOAD_BEST_MODEL = "_load_best_model"
LOAD_OPTIMIZER = "_load_optimizer_and_scheduler"
LOAD_TRAINING_STATE = "_init_training_state"
RUN_EPOCH = "_run_epoch"
COUNT_TOKENS = "_track_num_input_tokens"


def _read(owner: Any, name: str) -> Any:
    require_attributes("transformers", owner, name)
    return getattr(owner, name)


def has_created_scheduler(trainer: Any) -> bool:
    """Return whether a `Trainer` has created its scheduler itself."""
    return bool(_read(trainer, "_created_lr_scheduler"))


def get_attention(config: Any) -> str | None:
    """Return the name of the implementation of attention that a model uses, such as "sdpa"."""
    return _read(config, "_attn_implementation")  # type: ignore[no-any-return]


def swap_attention(config: Any, name: str | None) -> str | None:
    """Choose another implementation, without the checks of `set_attn_implementation`; return the previous one."""
    before = get_attention(config)
    config._attn_implementation = name
    return before


def accepts_other_attention(model: Any) -> bool:
    """Return whether a model calls the implementation of attention that its configuration names."""
    return bool(_read(model, "_supports_attention_backend"))


def uses_grouped_experts(config: Any) -> bool:
    """Return whether a model would compute a mixture of experts by grouped matrix products."""
    return bool(_read(config, "_experts_implementation") == "grouped_mm")


def list_block_classes(model: Any) -> Sequence[str]:
    """Return the names of the classes that a model wants to keep on one device each."""
    return tuple(_read(model, "_no_split_modules") or ())


def find_model_file(transformers: Any, model: str, name: str, revision: str | None) -> Path | None:
    """Return the path of one of a model's files, downloading it if needed; None if the model has no such file."""
    option = "_raise_exceptions_for_missing_entries"
    if option not in inspect.signature(transformers.utils.hub.cached_files).parameters:  # it ignores unknown ones
        raise make_missing_error("transformers", f"cached_files({option}=...)")
    path = transformers.utils.cached_file(model, name, revision=revision, **{option: False})
    return None if path is None else Path(path)
