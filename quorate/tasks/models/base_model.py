"""Finds the pretrained model that a recipe names, and checks that it is the one with which a run began."""

from __future__ import annotations

import json
import os
import re
from functools import cache
from pathlib import Path
from typing import Any

from quorate.core.errors import QuorateError, RecipeError, RunError
from quorate.core.log import log_to_stderr
from quorate.core.warning_kinds import DataLimit, issue_warning
from quorate.tasks.common.signature import PRETRAINED, get_stored_model
from quorate.tasks.models.digests import digest_files, digest_value
from quorate.tasks.models.identity import IGNORE, VARIABLE, BaseIdentity
from quorate.tasks.models.pretrained import (
    ModelName,
    image_processor,
    is_without_weights,
    load_tokenizer,
    loading_pretrained,
    pretrained_options,
)
from quorate.tasks.models.transformers_internals import SOURCE_KEY, find_model_file

_CHECKPOINTS = (
    "model.safetensors",
    "model.safetensors.index.json",
    "pytorch_model.bin",
    "pytorch_model.bin.index.json",
)
"""The files that `from_pretrained` looks for, in its order."""
_ADAPTERS = ("adapter_model.safetensors", "adapter_model.bin")
_PROCESSOR_SETTINGS = (
    *("do_resize", "size", "resample", "crop_pct", "do_center_crop", "crop_size", "do_rescale", "rescale_factor"),
    *("do_normalize", "image_mean", "image_std", "do_flip_channel_order", "rescale_offset", "include_top"),
    "data_config",
)
_INCIDENTAL = (SOURCE_KEY, "architectures", "dtype", "torch_dtype", "transformers_version", "use_cache")
_PROBE = "The Quick brown fox, 1234"  # shows merges, lower-casing and added special tokens
_WHERE = f"set {VARIABLE} to the folder of the model with which the run began"
_log_once = cache(log_to_stderr)


def find_base_model(
    name: str, folder: Path, expected: BaseIdentity | None, *, takes_images: bool
) -> tuple[ModelName, BaseIdentity]:
    """Return the name by which a recipe's pretrained model is loaded on this machine, and its identity.

    Args:
        name: `model` of the recipe's [task].
        folder: the recipe's folder.
        expected: the identity stored with an existing run; None for a new run.
        takes_images: whether the model has an image processor, and not a tokenizer.

    Raises:
        QuorateError: if the model can't be found, or is not the expected one.
    """
    stored = get_stored_model()
    if stored is not None and expected is not None and (stored.run / PRETRAINED / "config.json").exists():
        own = ModelName(stored.run.resolve() / PRETRAINED)
        own._has_weights = False
        return own, expected
    if expected is None or not expected.weights:
        place = _list_places(name, folder, expected)[0]
        try:
            found = _identify(place, takes_images)
        except RecipeError as error:
            if type(error) is not RecipeError or os.path.isdir(place) or not isinstance(error.__cause__, OSError):
                raise
            problem = (
                f"{error.problem.removesuffix('.')}; it is not a folder next to the recipe or in the working directory"
            )
            raise RecipeError(problem, f"{error.hint}; {VARIABLE}=FOLDER says where it is on this machine") from error
        if not is_without_weights():  # otherwise it is said when the weights are identified
            _describe_place(name, place, is_unchecked=expected is not None)
        pinned = _pin_revision(place, found)
        pinned.keeps_dtype = expected is not None and expected.is_old
        return pinned, found
    errors = list[RecipeError | RunError]()
    for place in _list_places(name, folder, expected):
        try:
            found = _identify(place, takes_images)
            _require_same(place, found, expected)
        except (RecipeError, RunError) as error:
            errors.append(error)
        else:
            return _pin_revision(place, found), found
    if type(errors[0]) is RecipeError:
        raise RecipeError(errors[0].problem, _WHERE) from errors[0]
    raise errors[0]


def _list_places(name: str, folder: Path, expected: BaseIdentity | None) -> list[ModelName]:
    """Return the folders and hub names at which the base model may be found, the most likely first.

    Raises:
        RunError: if it was in a folder, which is gone.
    """
    if given := os.environ.get(VARIABLE):
        if os.path.isdir(path := os.path.expanduser(given)):
            return [ModelName(path)]
        if (hub := re.fullmatch(r"([\w.-]+(?:/[\w.-]+)?)@([\w./-]+)", given)) is None:
            raise RunError(
                f"{VARIABLE} is `{given}`, which is not a folder",
                f"set it to a model's folder or to NAME@REVISION of a model hub, or unset {VARIABLE}",
            )
        return [ModelName.at(hub[1], hub[2])]
    paths = [os.path.join(folder, os.path.expanduser(name)), name]
    if expected is not None and not expected.weights:
        paths.reverse()  # a run without a digest, from before 0.4, means the working directory first
    was_folder = expected is not None and os.path.isabs(expected.name)
    if expected is not None and was_folder:
        paths = [expected.from_run, expected.name, *paths]
    real = dict.fromkeys(os.path.realpath(each) for each in paths if name and os.path.isdir(each))
    places = [ModelName(name if each == os.path.realpath(name) else each) for each in real]
    if expected is not None and expected.revision and not os.path.isdir(expected.name):
        return [*places, ModelName.at(expected.name, expected.revision)]
    if expected is not None and was_folder and not places:
        raise RunError(f"the run's base model is not in `{expected.name}` any more", _WHERE)
    return places or [ModelName(name)]


def _pin_revision(place: ModelName, found: BaseIdentity) -> ModelName:
    """Return the model's name pinned to its hub revision, so that it keeps loading the same files."""
    return ModelName.at(found.name, found.revision) if found.revision else place


def _identify(place: ModelName, takes_images: bool) -> BaseIdentity:
    """Return the name, revision, and digests of weights and preprocessor of the model in a folder or on a hub."""
    with loading_pretrained(place) as transformers:
        name, revision = str(place), ""
        if os.path.isdir(place):
            name = os.path.realpath(place)
        elif config := _find_file(transformers, place, "config.json", "adapter_config.json"):
            revision = config.parent.name  # the hub's cache has a folder for each commit
            place = ModelName.at(name, revision)
        try:
            weights = "" if is_without_weights() else _digest_weights(transformers, place, {name})
        except (QuorateError, OSError, MemoryError):
            raise
        except Exception as error:  # each format has errors of its own
            raise ValueError(f"its files are damaged: {error}") from error
        configuration = _digest_config(transformers, place)
    preprocessor = _digest_processor(place) if takes_images else _digest_tokenizer(place)
    return BaseIdentity(name, revision, weights=weights, preprocessor=preprocessor, config=configuration)


def _find_file(transformers: Any, place: str, *names: str) -> Path | None:
    """Return the path of the first of the named files that a model has, downloading it if needed; or None."""
    revision = pretrained_options(place).get("revision")
    for name in names:
        path = find_model_file(transformers, str(place), name, revision)
        if path is not None:
            return path
    return None


def _digest_weights(transformers: Any, place: str, seen: set[str]) -> str:
    """Return the digest of a model's checkpoint, and of its adapters and their base if it has some; "" without any."""
    path = _find_file(transformers, place, "config.json")
    config = {} if path is None else json.loads(path.read_bytes())
    own, digest = config.get("transformers_weights"), ""
    if (first := _find_file(transformers, place, *([own] if own else _CHECKPOINTS))) is not None:
        files = [first]
        if first.suffix == ".json":
            shards = sorted(set(json.loads(first.read_bytes())["weight_map"].values()))
            files = [_find_file(transformers, place, each) or first.with_name(each) for each in shards]
        digest = digest_files(files, str(config.get("model_type", "")))
    if (path := _find_file(transformers, place, "adapter_config.json")) is None:
        return digest
    base = str(json.loads(path.read_bytes()).get("base_model_name_or_path") or "")
    if not digest and base and base not in seen:
        digest = _digest_weights(transformers, base, seen | {base})
    adapters = _find_file(transformers, place, *_ADAPTERS)
    return digest if adapters is None else digest_value([digest, digest_files([adapters])])


def _digest_config(transformers: Any, place: str) -> str:
    """Return the digest of a model's `config.json`, without the entries that saving it again changes."""
    path = _find_file(transformers, place, "config.json")
    if path is None:
        return ""
    return digest_value({key: each for key, each in json.loads(path.read_bytes()).items() if key not in _INCIDENTAL})


def _digest_tokenizer(place: str) -> str:
    """Return a digest of a model's vocabulary, special tokens, chat template and tokenization of a probe text."""
    tokens = load_tokenizer(place)
    special = [tokens.bos_token_id, tokens.eos_token_id, tokens.pad_token_id]
    try:
        probe = list(tokens(_PROBE)["input_ids"])
    except Exception:  # `tokenizers` raises this class for a word that a small vocabulary lacks
        probe = []
    return digest_value([tokens.get_vocab(), special, tokens.chat_template, probe])


def _digest_processor(place: str) -> str:
    """Return a hash of selected settings of a pretrained model's image processor."""
    processor = image_processor(place)
    settings = {} if processor is None else json.loads(processor.to_json_string())
    return digest_value({key: settings.get(key) for key in _PROCESSOR_SETTINGS})


def _require_same(place: str, found: BaseIdentity, expected: BaseIdentity) -> None:
    """Raise if the model found differs in weights, preprocessor or configuration from the run's base model.

    Raises:
        RunError: if they differ; the message says how.
    """
    was = f"`{expected.name}`" + (f" at revision {expected.revision}" if expected.revision else "")
    if found.weights != expected.weights:
        raise RunError(
            f"`{place}` has other weights than the base model with which the run began, {was}: their digest is"
            f" {found.weights[:12] or 'empty'}, not {expected.weights[:12]}",
            f"{_WHERE}; {IGNORE}",
        )
    if found.preprocessor != expected.preprocessor:
        raise RunError(
            f"`{place}` has the weights of the run's base model, {was}, but another tokenizer, chat template or image"
            " processor",
            f"{_WHERE}; {IGNORE}",
        )
    if expected.config and found.config != expected.config:
        raise RunError(
            f"`{place}` has the weights of the run's base model, {was}, but another config.json", f"{_WHERE}; {IGNORE}"
        )


def _describe_place(name: str, place: str, *, is_unchecked: bool) -> None:
    """Say which model is used, if it can't be compared with the run's or is not where the recipe's name suggests."""
    if is_unchecked:
        why = "this run has no digest of its base model, like all runs before version 0.4"
        issue_warning(DataLimit(f"{why}: `{place}` is used unchecked"), stacklevel=3)
    elif os.environ.get(VARIABLE):
        _log_once(f"the base model is `{place}`, as {VARIABLE} says, in place of the recipe's `{name}`")
    elif place != name and os.path.isdir(name):
        _log_once(f"the base model is `{place}`, beside the recipe, and not `{name}` in the working directory")
