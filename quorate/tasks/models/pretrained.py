"""Loads pretrained models of `transformers` by hub name or folder, optionally with a new classification head."""

from __future__ import annotations

import json
import logging
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from quorate.core import extras
from quorate.core.errors import RecipeError
from quorate.core.registry import short
from quorate.tasks.data_gate import DataGate, DataRefused, get_gate
from quorate.tasks.models.transformers_internals import find_model_file

_without_weights = ContextVar("without_weights", default=False)


class ModelName(str):
    """A model's name on a hub with the revision to load, or its folder's path; see `pretrained_options`."""

    revision = ""
    keeps_dtype = False
    """Whether a classifier has its checkpoint's dtype, as in runs that began before version 0.4."""
    _has_weights = True

    @classmethod
    def at(cls, name: str, revision: str) -> ModelName:
        """Return the name of a model at a revision."""
        made = cls(name)
        made.revision = revision
        return made


def pretrained_options(name: str) -> dict[str, Any]:
    """Return the `from_pretrained` keyword arguments that pin the run's revision and forbid remote code."""
    revision = getattr(name, "revision", "")
    return {"trust_remote_code": False, **({"revision": revision} if revision else {})}


@contextmanager
def without_weights() -> Iterator[None]:
    """Within the context, pretrained models are built on the "meta" device, without downloading or reading weights."""
    token = _without_weights.set(True)
    try:
        yield
    finally:
        _without_weights.reset(token)


def is_without_weights() -> bool:
    """Return whether `without_weights` is in effect."""
    return _without_weights.get()


def build_from_config(transformers: Any, kind: str, name: str, **changes: Any) -> Any:
    """Return a pretrained model on the device "meta", in the dtype and the mode in which it would be loaded.

    Args:
        kind: The name of a class such as "AutoModelForCausalLM".
        changes: Configuration entries to override.
    """
    config = transformers.AutoConfig.from_pretrained(name, **pretrained_options(name), **changes)
    with torch.device("meta"):
        return getattr(transformers, kind).from_config(config, trust_remote_code=False).eval()


class Classifier(nn.Module):
    """A model of `transformers` that takes one tensor, and returns its logits (n, classes).

    Args:
        model: the model.
        padding: the id of the padding token; None if the inputs are images.
    """

    _mode_note = "the pretrained model is fine-tuned without dropout, and with fixed batch statistics"
    """The note in place of the advice to call `train()`, for which a recipe has no place."""

    def __init__(self, model: nn.Module, padding: int | None = None) -> None:
        super().__init__()
        self.model, self.padding = model, padding
        self._ignored_padding = padding
        self._name = ""

    def _save_sources(self, folder: Path) -> None:
        """Write all that `load_classifier` and the task need of the base model, except for its weights."""
        model: Any = self.model
        if not self._name or getattr(model, "peft_config", None):  # a run with adapters lacks the base's weights
            return
        preprocessor = image_processor(self._name) if self.padding is None else load_tokenizer(self._name)
        with loading_pretrained(self._name):
            if preprocessor is not None:
                preprocessor.save_pretrained(folder)
            model.config.save_pretrained(folder)

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits of images (n, 3, height, width), or of texts (n, tokens)."""
        if self.padding is None:
            return self.model(pixel_values=x).logits  # type: ignore[no-any-return]
        return self.model(input_ids=x, attention_mask=(x != self.padding).long()).logits  # type: ignore[no-any-return]


def load_classifier(name: str, kind: str, classes: int, padding: int | None = None) -> Classifier:
    """Load a pretrained model with a new classification head, in float32, since half precision loses small updates.

    Args:
        kind: "AutoModelForImageClassification" or "AutoModelForSequenceClassification".

    Raises:
        RecipeError: if `transformers` is not installed, or has no such model.
    """
    with loading_pretrained(name) as transformers:
        dtype = "auto" if getattr(name, "keeps_dtype", False) else torch.float32
        if is_without_weights():
            return Classifier(build_from_config(transformers, kind, name, num_labels=classes).float(), padding)
        if not getattr(name, "_has_weights", True):
            config = transformers.AutoConfig.from_pretrained(name, **pretrained_options(name))
            return Classifier(getattr(transformers, kind).from_config(config, trust_remote_code=False).eval(), padding)
        settings = {"num_labels": classes, "ignore_mismatched_sizes": True, "dtype": dtype}
        model = getattr(transformers, kind).from_pretrained(name, **pretrained_options(name), **settings)
    classifier = Classifier(model, padding)
    classifier._name = name
    return classifier


def load_tokenizer(name: str) -> Any:
    """Load the tokenizer of a pretrained model; see `load_classifier` for errors."""
    with loading_pretrained(name) as transformers:
        return transformers.AutoTokenizer.from_pretrained(name, **pretrained_options(name))


def image_processor(name: str) -> Any:
    """Load the image processor of a pretrained model; None if it has none. See `load_classifier` for errors."""
    with loading_pretrained(name) as transformers:
        from transformers.models.auto.image_processing_auto import AutoImageProcessor  # this needs no torchvision

        def read_config_file(file: str) -> dict[str, Any]:
            """Return the contents of one of the model's JSON files; {} if it does not exist."""
            path = find_model_file(transformers, name, file, pretrained_options(name).get("revision"))
            return {} if path is None else dict(json.loads(path.read_bytes()))

        has_own = read_config_file("preprocessor_config.json") or "image_processor" in read_config_file(
            "processor_config.json"
        )
        if not has_own and "pretrained_cfg" not in read_config_file("config.json"):  # where checkpoints of timm have it
            return None
        # Pillow's backend gives the same pixels whether or not a machine has torchvision.
        return AutoImageProcessor.from_pretrained(name, backend="pil", **pretrained_options(name))


def count_channels(name: str) -> int:
    """Return the number of image channels that a pretrained model takes; see `load_classifier` for errors."""
    with loading_pretrained(name) as transformers:
        config = transformers.AutoConfig.from_pretrained(name, **pretrained_options(name))
        return int(getattr(getattr(config, "vision_config", config), "num_channels", 3))


@contextmanager
def loading_pretrained(name: str) -> Iterator[Any]:
    """Yield `transformers` for loading the named model, with its logs silenced and load errors made `RecipeError`s.

    Raises:
        RecipeError: if it is not installed, or has no such model.
        DataRefused: if a site's rules forbid the model.
    """
    if (gate := get_gate()) is not None:
        gate.admit_model(name)
    extras.require("pretrained models", "transformers")
    import transformers

    logger, bars = logging.getLogger("transformers"), transformers.utils.logging
    before, shown = logger.level, bars.is_progress_bar_enabled()
    logger.setLevel(logging.ERROR)
    bars.disable_progress_bar()
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            if gate is not None:
                _admit_base_models(transformers, gate, name)
            yield transformers
    except ImportError as error:  # as of a checkpoint of timm
        reason = " ".join(str(error).split()).partition(". ")[0]
        raise RecipeError(f"`{name}` needs another package: {reason}", "install that package") from error
    except (OSError, ValueError) as error:
        raise RecipeError(
            f"the pretrained model `{name}` can't be loaded: {short(error)}",
            "name one of a model hub, such as microsoft/resnet-50, or the folder of a model",
        ) from error
    finally:
        logger.setLevel(before)
        if shown:
            bars.enable_progress_bar()


def _admit_base_models(transformers: Any, gate: DataGate, name: str) -> None:
    """If `name` holds only adapters, check their base model, which `transformers` also loads, with the site's gate."""
    seen, base = {name}, name
    while (config := transformers.utils.find_adapter_config_file(base)) is not None:
        base = str(json.loads(Path(config).read_bytes()).get("base_model_name_or_path") or name)
        if base in seen:
            return
        seen.add(base)
        try:
            gate.admit_model(base)
        except DataRefused as error:
            raise DataRefused(f"`models` does not allow the base model of `{name}`", error.problem) from error
