"""Causal language models of `transformers`, whole or with adapters of `peft`.

Source of the adapters: Hu et al., "LoRA: low-rank adaptation of large language models", ICLR 2022; of a fixed A: Sun,
Li, Li and Ding, "Improving LoRA in privacy-preserving federated learning", ICLR 2024.
"""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Sequence
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Literal

import torch
from pydantic import BaseModel, ConfigDict, Field
from torch import Tensor, nn
from torch.nn import functional

from quorate.core import extras
from quorate.core.errors import QuorateError, RecipeError
from quorate.core.registry import short
from quorate.tasks.language.model import LanguageModel, document_spans
from quorate.tasks.language.pretrained_blocks import PretrainedBlocks, load
from quorate.tasks.language.rows import Cache, Held, Part
from quorate.tasks.language.tokens import Pretrained
from quorate.tasks.language.training_paths import TrainingPath, call_packed, call_plain, choose_path, measure
from quorate.tasks.models.pretrained import loading, tokenizer


class Lora(BaseModel):
    """Adapters: the change of a layer's weights is B A, of which A and B are trained, and the weights are not.

    Args:
        r: the rank: rows of A, and columns of B.
        alpha: the change is multiplied by alpha / r.
        dropout: the share of an adapter's inputs that are set to 0 in training.
        a: "trained"; or "frozen": all workers keep the same random A. Then the mean of their adapters is exactly the
            mean of their changes, which is not so if both factors are trained; and less is sent.
        targets: names of the layers that get one, such as "q_proj"; (): those that `peft` chooses for the model.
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
        name: on a model hub, or a folder.
        length: tokens of a sequence, which it has to see at once.
        held: what is needed of it; None: all.

    Raises:
        RecipeError: if it can't be loaded.
    """

    def __init__(self, name: str, length: int, lora: Lora | None, held: Held | None = None) -> None:
        with loading(name) as transformers:
            model = load(transformers, name, held)
        config = model.config.get_text_config()
        context = getattr(config, "max_position_embeddings", None) or 1 << 30
        if length > context:
            raise RecipeError(
                f"`{name}` sees {context} tokens at once, but `length` is {length}", f"length = {context}"
            )
        super().__init__(Pretrained(tokenizer(name), model.generation_config, config), context)
        self._is_whole = held is None
        self.model: Any = model
        if lora is not None:
            try:
                self.model = _with_adapters(model, lora)
            except (RecipeError, ValueError):
                if held is None:
                    raise
                model.requires_grad_(False)  # all layers with adapters are on other machines
        taken = inspect.signature(model.forward).parameters
        self._cache = "cache" if "cache" in taken else "past_key_values"  # its name before transformers 5.27
        self._last_only = {"logits_to_keep": 1} if "logits_to_keep" in taken else {}
        self._name, self._length = name, length

    @cached_property
    def _path(self) -> TrainingPath:
        """How the model is called on packed documents, measured when it is first needed."""
        return measure(self.model, partial(choose_path, self.model, self._name, self._length))

    def _find_plain_reason(self) -> str | None:
        return self._plain_reason or self._path.reason

    def logits(self, tokens: Tensor, positions: Tensor, sees: Tensor) -> Tensor:
        if self._plain_reason is None and self._path.packing is not None:
            return call_packed(self.model, self._path.packing, tokens, positions, sees)
        spans = document_spans(torch.where(positions == 0, -1, 0))
        alone = [call_plain(self.model, tokens[row, begin:end]).logits[0] for row, begin, end in spans]
        return torch.cat(alone).unflatten(0, tokens.shape)

    def _surprise_alone(self, tokens: Tensor, ends_document: bool) -> Tensor:
        count = len(tokens) - 1
        document = tokens[: min(self.context, count + ends_document)]
        if not (self.training and self._path.auxiliary and len(document) > 1):
            logits = call_plain(self.model, tokens[:-1]).logits[0]
            return functional.cross_entropy(logits.float(), tokens[1:], reduction="none")
        output = call_plain(self.model, document, labels=document[None])
        surprise = functional.cross_entropy(output.logits[0, :count].float(), tokens[1:], reduction="none")
        auxiliary: Tensor = output.loss - surprise[: len(document) - 1].mean()
        return surprise + auxiliary

    @cached_property
    @torch.no_grad()
    def _divided(self) -> PretrainedBlocks | None:
        """Its blocks; None if they can't be computed one by one."""
        try:
            blocks, some = PretrainedBlocks(self.model, self._cache), torch.arange(2)
            if self._is_whole:
                own = self.model(input_ids=some[None].to(self.model.device)).logits[0, -1]
                found = blocks.compute(some.to(self.model.device), [Part(Cache(), 0, len(some))], 0, None)[0]
                if not torch.allclose(found, own, rtol=1e-3, atol=1e-3):
                    return None
        except (QuorateError, AttributeError, TypeError):  # of a model that asks more of its cache
            return None
        return blocks

    @property
    def blocks(self) -> int:
        return 0 if self._divided is None else self._divided.count

    @property
    def width(self) -> int:
        return int(self.model.config.get_text_config().hidden_size)

    def compute(self, x: Tensor, parts: Sequence[Part], begin: int = 0, end: int | None = None) -> Tensor:
        if self._divided is not None:
            return self._divided.compute(x, parts, begin, end)
        found = list[Tensor]()
        for part, tokens in zip(parts, x.split([each.tokens for each in parts]), strict=True):
            assert part.cache is not None
            past = {self._cache: part.cache.past}
            output = self.model(input_ids=tokens[None], use_cache=True, **past, **self._last_only)
            part.cache.past = getattr(output, self._cache)
            found.append(output.logits[0, -1])
        return torch.stack(found)

    def save_pretrained(self, folder: str | Path) -> None:
        """Write the adapters, or the whole model without any, and the tokenizer."""
        self.model.save_pretrained(str(folder))
        self.tokens.save_pretrained(str(folder))


def _with_adapters(model: nn.Module, lora: Lora) -> nn.Module:
    """Return a model whose adapters alone are trained.

    Raises:
        RecipeError: if `peft` is not installed, or the model has no layers of these names.
    """
    extras.require("adapters", "peft")
    import peft

    settings = {"r": lora.r, "lora_alpha": lora.alpha, "lora_dropout": lora.dropout, "task_type": "CAUSAL_LM"}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # it corrects `fan_in_fan_out` itself
        try:
            made = peft.get_peft_model(model, peft.LoraConfig(target_modules=list(lora.targets) or None, **settings))
        except ValueError as error:
            if lora.targets:
                known = {name.rpartition(".")[2] for name, each in model.named_modules() if not [*each.children()]}
                raise RecipeError(f"adapters: {short(error)}", f"targets = {sorted(known)}") from error
            made = peft.get_peft_model(model, peft.LoraConfig(target_modules="all-linear", **settings))
    for name, parameter in made.named_parameters():
        if lora.a == "frozen" and "lora_A" in name:
            parameter.requires_grad = False
    return made  # type: ignore[no-any-return]
