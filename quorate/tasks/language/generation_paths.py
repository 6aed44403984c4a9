"""Chooses how a model of `transformers` generates tokens, by testing the options on synthetic tokens.

The reference is the plain call of the model on the whole text. The fastest path that gives the same logits is used: our
blocks, which batch several texts in a step; the key-value cache of `transformers`; or the plain call for each token.
"""

from __future__ import annotations

import copy
import inspect
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor, nn

from quorate.tasks.language.measurement import are_close, call_plain, sample_logits, synthetic_tokens
from quorate.tasks.language.pretrained_blocks import PretrainedBlocks
from quorate.tasks.language.rows import Cache, Part

_WINDOW = 4  # tokens of every window during a measurement
_WINDOWS = re.compile(r"(.*_)?window(_size|_len)?|attention_chunk_size|floor_scale")
_STEPS = ((6, 2), (3, 1), (1, 1), (1, 1))  # new tokens of two texts, which outgrow the window
_CACHES = ("cache", "past_key_values", "cache_params", "state")  # names of the argument

_Compute = Callable[[Tensor, Sequence[Part]], Tensor]


class GenerationPath(NamedTuple):
    """The method by which a model computes the logits for new tokens.

    Args:
        way: "blocks": by `PretrainedBlocks`; "cache": with the cache of `transformers`; "plain": without a cache.
        positions: whether the model is given `position_ids` in addition to its cache.
        by_token: whether the cache accepts only single tokens, so that a prompt is recomputed with each of its chunks.
    """

    way: Literal["blocks", "cache", "plain"]
    positions: bool = False
    by_token: bool = False


def choose_generation_path(model: Any) -> GenerationPath:
    """Return the fastest generation path that reproduces the model's own logits on synthetic tokens."""
    if _is_exact(model, lambda: partial(make_blocks(model).compute, begin=0, end=None)):
        return GenerationPath("blocks")
    paths = [GenerationPath("cache", positions, by_token) for by_token in (False, True) for positions in (False, True)]
    exact = (each for each in paths if _is_exact(model, partial(partial, compute_each, model, each)))
    return next(exact, GenerationPath("plain"))


def is_divisible(model: Any) -> bool:
    """Test whether the model's logits are reproduced when each block runs separately, from hidden states alone."""

    def compute_block_by_block(blocks: PretrainedBlocks, x: Tensor, parts: Sequence[Part]) -> Tensor:
        """Compute logits by running the embedding, each block and the head in separate calls."""
        x = blocks.compute(x, parts, 0, 0)
        with blocks.without_ends():
            for number in range(blocks.count):
                x = blocks.compute(x, parts, number, number + 1)
        return blocks.compute(x, parts, blocks.count, None)

    return _is_exact(model, lambda: partial(compute_block_by_block, make_blocks(model)))


def make_blocks(model: Any) -> PretrainedBlocks:
    """Return a `PretrainedBlocks` wrapper for a model, which may have adapters.

    Raises:
        RecipeError: if the model's blocks or its attention are not supported.
    """
    return PretrainedBlocks(model, _find_cache_argument(model))


def make_stand_in(part: Any) -> Any:
    """Build a full, randomly initialized model with a partial model's architecture; all weights share one buffer."""
    part = _without_adapters(part)
    whole: Any = type(part).__base__  # see `pretrained_blocks.load`
    with torch.device("meta"):
        model = whole(copy.deepcopy(part.config))
    for module in model.modules():
        for name, buffer in module.named_buffers(recurse=False):
            setattr(module, name, torch.zeros_like(buffer, device="cpu"))
    model.initialize_weights()  # computes the buffers
    parameters = [(module, *each) for module in model.modules() for each in module.named_parameters(recurse=False)]
    shared = torch.empty(max(each.numel() for *_, each in parameters) + len(parameters))
    shared.normal_(0, model.config.get_text_config().hidden_size ** -0.5)
    for offset, (module, name, each) in enumerate(parameters):
        values = shared[offset : offset + each.numel()].view(each.shape)
        setattr(module, name, nn.Parameter(values if each.dim() > 1 else 1 + values, requires_grad=False))
    return model.eval()


def compute_each(model: Any, path: GenerationPath, x: Tensor, parts: Sequence[Part]) -> Tensor:
    """Run the model on each text's new tokens (rows,) in turn, and return the next-token logits (texts, vocabulary)."""
    taken = inspect.signature(_without_adapters(model).forward).parameters
    found, name = list[Tensor](), _find_cache_argument(model)
    for part, new in zip(parts, x.split([each.tokens for each in parts]), strict=True):
        assert part.cache is not None
        last_only = {"logits_to_keep": part.outputs} if "logits_to_keep" in taken else {}
        held: Any = part.cache.past
        text, past = (new, None) if held is None else (torch.cat([held[0], new]), held[1])
        if path.way == "plain":
            output = call_plain(model, text, **last_only)
        else:
            if path.by_token and len(new) > 1:
                new, past = text, None
            every = torch.arange(len(text) - len(new), len(text), device=new.device)
            positions = {"position_ids": every[None]} if path.positions else {}
            output = model(input_ids=new[None], use_cache=True, **{name: past}, **positions, **last_only)
            past = getattr(output, name)
        part.cache.past = text, past
        found.append(output.logits[0, -part.outputs :])
    return torch.cat(found)


def _is_exact(model: Any, prepare: Callable[[], _Compute]) -> bool:
    """Return whether the function made by `prepare` reproduces the plain call's logits.

    The test uses two texts that are generated together.
    """
    texts = synthetic_tokens(model, 2, sum(first for first, _ in _STEPS))
    caches, starts = (Cache(), Cache()), [0, 0]
    try:
        with _shrink_windows(model):
            compute, expected = prepare(), [sample_logits(call_plain(model, each).logits[0]) for each in texts]
            for counts in _STEPS:
                parts = [Part(*each) for each in zip(caches, starts, counts, strict=True)]
                new = [text[part.start : part.start + part.tokens] for text, part in zip(texts, parts, strict=True)]
                starts = [part.start + part.tokens for part in parts]
                last = torch.stack([logits[end - 1] for logits, end in zip(expected, starts, strict=True)])
                if not are_close(model, texts[0], sample_logits(compute(torch.cat(new), parts)), last):
                    return False
    except Exception:  # the model asks for more than the path offers, in a way of its own
        return False
    return True


@contextmanager
def _shrink_windows(model: Any) -> Iterator[None]:
    """Temporarily shrink all attention windows, so that a few tokens exercise what would otherwise take thousands."""
    modules = list(model.modules())
    configs = [getattr(module, "config", None) for module in modules]
    owners = {id(each): vars(each) for each in (*modules, *configs) if hasattr(each, "__dict__")}
    windows = [
        (values, name, size)
        for values in owners.values()
        for name, size in values.items()
        if type(size) is int and size > _WINDOW and _WINDOWS.fullmatch(name)
    ]
    for values, name, _ in windows:
        values[name] = _WINDOW
    try:
        yield
    finally:
        for values, name, size in windows:
            values[name] = size


def _find_cache_argument(model: Any) -> str:
    """Return the name of the argument through which the model's `forward` takes its key-value cache."""
    taken = inspect.signature(_without_adapters(model).forward).parameters
    return next((name for name in _CACHES if name in taken), "past_key_values")


def _without_adapters(model: Any) -> Any:
    """Return the base model inside a `peft` wrapper, or the model itself."""
    return getattr(model, "get_base_model", lambda: model)()
