"""Causal language models of `transformers`, whole or with adapters of `peft`.

Source of the adapters: Hu et al., "LoRA: low-rank adaptation of large language models", ICLR 2022; of a fixed A: Sun,
Li, Li and Ding, "Improving LoRA in privacy-preserving federated learning", ICLR 2024.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property, partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Literal, Self, cast

import torch
from pydantic import BaseModel, ConfigDict, Field
from torch import Tensor, nn
from torch.nn import functional

from quorate.core import extras
from quorate.core.errors import RecipeError
from quorate.core.memory import announce_use
from quorate.core.precision import HALF_DTYPES
from quorate.core.registry import short
from quorate.core.torch_internals import is_within_func_transform
from quorate.core.warning_kinds import DataLimit, issue_warning
from quorate.tasks.language.generation_config import describe_unused
from quorate.tasks.language.generation_paths import (
    GenerationPath,
    choose_generation_path,
    compute_each,
    is_divisible,
    make_blocks,
    make_stand_in,
)
from quorate.tasks.language.measurement import call_plain, measure
from quorate.tasks.language.model import LanguageModel, document_spans
from quorate.tasks.language.pretrained_blocks import (
    Checkpoint,
    PretrainedBlocks,
    find_rope_switch,
    list_absent,
    load,
    load_whole,
)
from quorate.tasks.language.pretrained_units import Indivisible, PretrainedUnits, measure_units
from quorate.tasks.language.quantization import Quantization, quantize_layers
from quorate.tasks.language.rows import Held, Part
from quorate.tasks.language.tokens import Pretrained
from quorate.tasks.language.training_paths import TrainingPath, call_packed, choose_path
from quorate.tasks.models.frozen_weights import FrozenWeight, decode_weights, keep_as_stored
from quorate.tasks.models.pretrained import load_tokenizer, loading_pretrained

_NO_CACHE = "the whole text is computed for each new token, which is slow: a cache gives other logits for this model"
_QUANTIZED = (
    "the adapters were trained on quantised weights; for the same outputs, load the base model with"
    ' BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")'
)


class Lora(BaseModel):
    """LoRA adapters: a layer's weights stay frozen, and a low-rank update B A is trained instead.

    Args:
        r: the rank: rows of A, and columns of B.
        alpha: the change is multiplied by alpha / r.
        dropout: the fraction of an adapter's inputs that are set to 0 in training.
        a: "trained"; or "frozen": all workers keep the same random A. Then the mean of their adapters is exactly the
            mean of their changes, which is not so if both factors are trained; and less is sent.
        targets: names of the layers that get an adapter, such as "q_proj"; (): those that `peft` chooses for the model.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    r: int = Field(default=8, ge=1, le=4096)
    alpha: float = Field(default=16.0, gt=0, allow_inf_nan=False)
    dropout: float = Field(default=0.0, ge=0, lt=1)
    a: Literal["trained", "frozen"] = "trained"
    targets: tuple[str, ...] = ()


class PretrainedModel(LanguageModel):
    """A causal model of `transformers`.

    Args:
        name: the model's name on a model hub, or its folder.
        length: the sequence length in tokens, which must fit the model's context.
        held: the parts of the model to load on this machine; None: all.
        quantize: the format of the frozen linear layers, if it has adapters.
        allows_partial_load: whether an encoder is dropped and missing weights are random, as in runs begun before 0.10.

    Raises:
        RecipeError: if it can't be loaded.
    """

    def __init__(
        self,
        name: str,
        length: int,
        lora: Lora | None,
        held: Held | None = None,
        quantize: Quantization = "none",
        allows_partial_load: bool = False,
    ) -> None:
        """Load a causal model (or its `held` part) and its tokenizer, with optional quantization and LoRA."""
        with loading_pretrained(name) as transformers, announce_use(is_trained=lora is None):
            if held is None:
                model, checkpoint = load_whole(transformers, name)
            else:
                model, checkpoint = load(transformers, name, held, as_stored=lora is not None), None
        if quantize != "none":
            quantize_layers(model, name)
        model = model.float() if lora is None else cast(Any, keep_as_stored(model))
        if checkpoint is not None and lora is None:  # with `lora`, a run of version 0.3 may still generate
            _refuse_adapters(name, checkpoint)
        config = model.config.get_text_config()
        context = _find_context(model)
        if length > context:
            raise RecipeError(
                f"`{name}` has a context of {context} tokens, but `length` is {length}", f"length = {context}"
            )
        own, generation_config = load_tokenizer(name), getattr(model, "generation_config", None)
        super().__init__(Pretrained(own, generation_config, config), context)
        self._held, self._checkpoint, self._has_adapters = held, checkpoint, lora is not None
        self._allows_partial_load = allows_partial_load
        self.model: Any = model
        if lora is not None:
            try:
                self.model = _with_adapters(model, lora)
            except (RecipeError, ValueError):
                if held is None:
                    raise
                model.requires_grad_(False)  # all layers with adapters are on other machines
        self.generation_config, self.keeps_prompt = generation_config, True
        self.rope_switch = find_rope_switch(config)
        self._name, self._length, self._is_quantized = name, length, quantize != "none"

    @cached_property
    def _path(self) -> TrainingPath:
        """The way to call the model on packed documents, determined by a test when it is first needed."""
        if next(self.model.parameters()).is_meta:  # after `find_units`, the path is known
            raise RecipeError(
                f"`{self._name}` is a language model of `transformers`, which this program can't cut into layers",
                'name = "pipeline", "sharded_sgd" or "synchronous_sgd" in [program]',
            )
        path = measure(self.model, partial(choose_path, self.model, self._name, self._length))
        if self._checkpoint is not None:
            _check_weights(self._name, self._checkpoint, self._has_adapters, self._allows_partial_load)
        return path

    def assume_packing(self) -> None:
        """Assume that mask-based packing works unless a path is already known; a copy without weights can't test it."""
        vars(self).setdefault("_path", TrainingPath("mask"))

    def find_units(self) -> PretrainedUnits:
        """Return the embedding, the blocks and the head, for programs that divide the model among workers.

        Raises:
            RecipeError: if they don't compute what the whole model does.
        """
        try:
            if (reason := self._find_plain_reason()) is not None or self._path.packing is None:
                raise Indivisible(f"it has to compute each document by itself, as {reason}")
            return measure(self.model, partial(measure_units, self, self._path.packing, self._length))
        except Indivisible as error:
            raise RecipeError(
                f"`{self._name}` can't be divided among workers for training: {error}",
                'name = "sharded_sgd" with shards = "states" in [program], or "synchronous_sgd"',
            ) from error

    def _find_plain_reason(self) -> str | None:
        """Return the reason why each document must be computed separately; None if documents can be packed."""
        return self._plain_reason or (self._path.reason if self._can_measure else "nothing is measured yet")

    @property
    def _can_measure(self) -> bool:
        """Whether `_path` is known, or can be measured now: under `torch.func`, the parameters are wrapped."""
        return "_path" in vars(self) or not is_within_func_transform()

    def logits(self, tokens: Tensor, positions: Tensor, sees: Tensor) -> Tensor:
        """Return next-token logits for packed sequences, in one call if possible, else document by document."""
        if self._plain_reason is None and self._path.packing is not None:
            return call_packed(self.model, self._path.packing, tokens, positions, sees)
        spans = document_spans(torch.where(positions == 0, -1, 0))
        alone = [call_plain(self.model, tokens[row, begin:end]).logits[0] for row, begin, end in spans]
        return torch.unflatten(torch.cat(alone), 0, tokens.shape)

    def _has_auxiliary_loss(self) -> bool:
        """Return whether the model adds an auxiliary loss, such as a mixture of experts' router loss."""
        if not self._can_measure:
            return bool(getattr(self.model.config.get_text_config(), "output_router_logits", False))
        return self._path.auxiliary

    def _document_losses(self, tokens: Tensor, ends_document: bool) -> Tensor:
        """Return the next-token losses (n,) of one document (n + 1,), plus any auxiliary loss in training."""
        count = len(tokens) - 1
        # The model is given the last token of a document, too, as it is with `labels`, unless that changes positions.
        document = tokens[: count + (ends_document and count not in (self.context, self.rope_switch))]
        has_more = self.training and len(document) > 1 and self._has_auxiliary_loss()
        output = call_plain(self.model, document, **({"labels": document[None]} if has_more else {}))
        surprise = functional.cross_entropy(output.logits[0, :count].float(), tokens[1:], reduction="none")
        if has_more:
            surprise = surprise + (output.loss - surprise[: len(document) - 1].mean())
        return surprise

    @cached_property
    def _generation_path(self) -> GenerationPath:
        """The way to compute new tokens in generation, determined by a test when it is first needed."""
        if self._held is not None:
            return GenerationPath("blocks")
        return measure(self.model, partial(choose_generation_path, self.model))

    @cached_property
    def _blocks(self) -> PretrainedBlocks:
        """The wrapper that runs a range of the model's transformer blocks, created on first use."""
        return make_blocks(self.model)

    @cached_property
    def _is_divisible(self) -> bool:
        """Whether the model's blocks can run on separate machines during generation."""
        if self._held is None:
            return measure(self.model, partial(is_divisible, self.model))
        # The machine with the embedding and head tests for all. It lacks some weights, so it uses random ones.
        return not self._held.ends or measure(self.model, lambda: is_divisible(make_stand_in(self.model)))

    @property
    def blocks(self) -> int:
        """The number of transformer blocks; 0 if the model can't be divided among machines."""
        return self._blocks.count if self._is_divisible else 0

    @property
    def generation_notes(self) -> list[str]:
        """Notes for the user on unused generation settings, and on generation without a key-value cache."""
        notes = [describe_unused(self.generation_config), _NO_CACHE if self._generation_path.way == "plain" else None]
        return [each for each in notes if each]

    @property
    def width(self) -> int:
        return int(self.model.config.get_text_config().hidden_size)

    def set_precision(self, precision: str) -> Self:
        """Choose the generation path while the weights are exact, and generate in a precision from then on."""
        if precision in HALF_DTYPES:
            _ = self._generation_path
        return super().set_precision(precision)

    def compute(self, x: Tensor, parts: Sequence[Part], begin: int = 0, end: int | None = None) -> Tensor:
        """Run a generation step: blocks `begin` to `end` if supported, else the whole model on each text."""
        if self._generation_path.way == "blocks":
            return self._blocks.compute(x, parts, begin, end)
        return compute_each(self.model, self._generation_path, x, parts)

    def save_pretrained(self, folder: str | Path) -> None:
        """Write the adapters, or the whole model in the dtype of its base, and the tokenizer."""
        if self._has_adapters:
            state = {name: each for name, each in self.model.state_dict().items() if not isinstance(each, FrozenWeight)}
            # The embeddings are those of the base model. Left to decide that, `peft` asks the hub, or warns.
            self.model.save_pretrained(str(folder), state_dict=state, save_embedding_layers=False)
        elif self._checkpoint is None:
            self.model.save_pretrained(str(folder))
        else:
            with _cast_temporarily(self.model, self._checkpoint.dtypes), self._with_all_end_tokens():
                self.model.save_pretrained(str(folder))
        self.tokens.save_pretrained(str(folder))

    def _compute_logits(self, tokens: Tensor) -> Tensor:
        logits: Tensor = self.model(input_ids=tokens, use_cache=False).logits
        return logits

    def _merge_adapters(self) -> None:
        """Become a model without adapters, in float32, with the weights that the adapters were trained on."""
        decode_weights(self)
        if self._has_adapters:
            self.model = self.model.merge_and_unload()
        self._has_adapters = False
        self._is_quantized = False
        if self._checkpoint is not None:
            dtypes = {name: each.dtype for name, each in self.model.state_dict().items()}
            self._checkpoint = self._checkpoint._replace(dtypes=dtypes)

    def is_exported(self, name: str) -> bool:
        """Return whether `save_pretrained` writes the parameter of this name."""
        return not self._has_adapters or ".lora_" in name

    @property
    def export_note(self) -> str | None:
        """A note that `save_pretrained` rounds the weights, or on how to load them; None if none is needed."""
        if self._is_quantized:
            return _QUANTIZED
        dtypes = () if self._has_adapters or self._checkpoint is None else self._checkpoint.dtypes.values()
        if halves := {torch.bfloat16, torch.float16}.intersection(dtypes):
            name = str(min(halves, key=str)).removeprefix("torch.")
            return f"the weights are rounded to {name}, as those of the base model; --format safetensors keeps float32"
        return None

    @contextmanager
    def _with_all_end_tokens(self) -> Iterator[None]:
        """Temporarily list all our end tokens in `generation_config`, so that `transformers` stops where we do."""
        config = self.generation_config or SimpleNamespace(eos_token_id=None)
        before = config.eos_token_id
        named = [before] if isinstance(before, int) else list(before or ())
        if more := sorted(self.tokens.ends - set(named)):
            config.eos_token_id = [*named, *more]
        try:
            yield
        finally:
            config.eos_token_id = before


@contextmanager
def _cast_temporarily(model: Any, dtypes: Mapping[str, torch.dtype]) -> Iterator[None]:
    """Temporarily cast parameters and buffers to the given dtypes; tied weights stay tied."""
    tensors = [(each, each.data, dtypes[name]) for name, each in model.state_dict(keep_vars=True).items()]
    for each, _, dtype in tensors:
        each.data = each.data.to(dtype)
    try:
        yield
    finally:
        for each, data, _ in tensors:
            each.data = data


def _find_context(model: Any) -> int:
    """Return the model's context length, in tokens."""
    config = model.config.get_text_config()
    limits = (
        getattr(config, name, None) for name in ("max_position_embeddings", "max_seq_len", "max_target_positions")
    )
    context = next((int(each) for each in limits if each and each > 0), 1 << 30)
    for name, each in model.named_modules():  # RoBERTa counts positions from after that of padding
        if name.endswith(".position_embeddings") and getattr(each, "padding_idx", None) is not None:
            return min(context, int(each.num_embeddings - each.padding_idx - 1))
    return context


def _refuse_adapters(name: str, checkpoint: Checkpoint) -> None:
    """Raise if the model's files already hold adapters: they would be frozen, and new ones would replace them."""
    if checkpoint.adapted:
        raise RecipeError(
            f"`{name}` holds adapters for `{checkpoint.adapted}`, and training would not start from them",
            'to continue with the adapters of a run, name its base model as `model`, and write weights = "RUN" in'
            " [task]; or merge them by `merge_and_unload()` of peft, and save that model to a new folder",
        )


def _check_weights(name: str, checkpoint: Checkpoint, has_adapters: bool, allows_partial_load: bool) -> None:
    """Check that the checkpoint has the weights of the loaded model, and no others.

    Raises:
        RecipeError: if weights are missing, an encoder was dropped, or the files hold adapters.
    """
    _refuse_adapters(name, checkpoint)
    resave = (
        f'name the folder that `AutoModelForCausalLM.from_pretrained("{name}").save_pretrained(folder)` writes, with'
        " the tokenizer in it"
    )
    if checkpoint.has_encoder and not allows_partial_load:
        raise RecipeError(
            f"`{name}` is an encoder-decoder, of which only the decoder would be loaded and trained",
            f"choose a causal model; to train the decoder alone, {resave}",
        )
    if checkpoint.missing:
        count, first = len(checkpoint.missing), checkpoint.missing[0]
        problem = f"`{name}` lacks {count} weights of a causal model, such as `{first}`"
        if has_adapters:
            raise RecipeError(f"{problem}, which would stay random", "choose a checkpoint that has all weights")
        if not allows_partial_load:
            raise RecipeError(problem, f"choose a checkpoint that has all weights; to begin with random ones, {resave}")
        issue_warning(DataLimit(f"{problem}, which are initialized randomly"), stacklevel=2)


def _with_adapters(model: nn.Module, lora: Lora) -> nn.Module:
    """Wrap a model with LoRA adapters, which are then its only trainable parameters.

    Raises:
        RecipeError: if `peft` is not installed, or the model has no layers of these names.
    """
    extras.require("adapters", "peft")
    import peft

    settings = {"r": lora.r, "lora_alpha": lora.alpha, "lora_dropout": lora.dropout, "task_type": "CAUSAL_LM"}
    layers = [name.split(".") for name, each in model.named_parameters() if each.dim() == 2]
    known = sorted({each[-2] for each in layers if each[-1] == "weight"})
    # Some routers of experts are derived from `nn.Linear`, but return several tensors, which an adapter can't take.
    routers = [
        name for name, each in model.named_modules() if isinstance(each, nn.Linear) and "Router" in type(each).__name__
    ]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # it corrects `fan_in_fan_out` itself
        for targets in [list(lora.targets)] if lora.targets else [None, "all-linear"]:
            try:
                excluded = [*list_absent(model), *(routers if targets == "all-linear" else ())] or None
                config = peft.LoraConfig(target_modules=targets, exclude_modules=excluded, **settings)
                made = peft.get_peft_model(model, config)
                break
            except ValueError as error:
                if targets is not None:
                    raise RecipeError(f"adapters: {short(error)}", f"targets = some of {known}") from error
    for name, parameter in made.named_parameters():
        if lora.a == "frozen" and "lora_A" in name:
            parameter.requires_grad = False
    return made  # type: ignore[no-any-return]
