"""Loads a run's language model, whole or in part, for text generation."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open

from quorate.core.errors import DataError, RecipeError, RunError
from quorate.core.files import quote_path
from quorate.runs import final_model, run_folder
from quorate.tasks.common.properties import find_run_properties
from quorate.tasks.language.model import LanguageModel
from quorate.tasks.language.rows import Held

TASK = "language_model"
PARAMETERS = "parameters.safetensors"


def is_language_model(run: Path) -> bool:
    """Return whether a run has trained a language model, which `load` returns."""
    return find_run_properties(run_folder.read(run)).generates_text


def load(run: Path, client: int | None = None) -> LanguageModel:
    """Load a run's language model; the training texts are not needed.

    Args:
        client: number of the client whose personal model is loaded; None for the global model.

    Raises:
        QuorateError: if the run has no language model; see `final_model.load`.
    """
    if not is_language_model(run):
        task = run_folder.read(run)["task"]
        raise RunError(
            f"`{run}` trained `{task}`, which does not generate text", f'a run of a task with name = "{TASK}"'
        )
    module = final_model.load(run, client=client, needs_data=False).module
    assert isinstance(module, LanguageModel)
    return module


def load_part(run: Path, held: Held) -> LanguageModel:
    """Return the language model of a run with some of its blocks only; the others are never read.

    Raises:
        QuorateError: if the run has not finished, or its parameters don't fit the model.
    """
    if run_folder.read(run)["status"] != "finished":
        raise RunError(
            f"`{run}` has not finished, so its model can't be divided yet", f"quorate resume {quote_path(run)}"
        )
    build: Any = run_folder.read_run_recipe(run).task(None).model
    model: LanguageModel = build(held=held)
    state, path = model.state_dict(), run / PARAMETERS
    try:
        with safe_open(path, "pt") as file:
            found = {name: file.get_tensor(name) for name in set(file.keys()) & state.keys()}
    except (SafetensorError, OSError) as error:
        raise DataError(f"`{path}` can't be read: {error}", "copy it again: it may be truncated") from error
    missing = [name for name, each in model.named_parameters() if each.requires_grad and name not in found]
    if missing or any(found[name].shape != state[name].shape for name in found):
        raise DataError(f"`{path}` does not fit the task's model", "was the task changed since the run?")
    model.load_state_dict(found, strict=False)
    return model.eval()


def require_divisible(run: Path, part: LanguageModel) -> None:
    """Raise a RecipeError unless the blocks of a run's model can be computed on several machines."""
    if not part.blocks:
        raise RecipeError(
            f"the model of `{run}` can't be divided: block by block, it does not give the logits of `transformers`",
            f"quorate serve {quote_path(run)}, on one machine",
        )


def digest(run: Path) -> str:
    """Return the SHA-256 of a run's parameters."""
    with (run / PARAMETERS).open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
