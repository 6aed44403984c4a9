"""Runs a range of the blocks of a model of `transformers`, so that machines can share the model.

The model's own code runs, so that everything around the blocks stays as it is: embedding, positions, norm and output
layer. Only its list of blocks is replaced, by one that can start and stop at any block.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from quorate.core.errors import RecipeError, RunError
from quorate.tasks.language.rows import Held, Part, attention, last_rows, positions
from quorate.tasks.models.pretrained import build_from_config, is_without_weights, pretrained_options
from quorate.tasks.models.transformers_internals import accepts_other_attention, list_block_classes, swap_attention

_ATTENTION = "quorate"  # the name of our attention in `transformers`


class _EarlyExit(Exception):
    """Raised to leave the forward pass early; carries the hidden states after the last requested block."""

    def __init__(self, hidden: Tensor) -> None:
        super().__init__()
        self.hidden = hidden


class _Step(NamedTuple):
    """The range of blocks to run in the current call.

    Args:
        begin: index of the first block.
        end: index after the last block; None: all blocks, and the output layer.
        given: the first block's input hidden states; None: the embedding's output.
    """

    begin: int = 0
    end: int | None = None
    given: Tensor | None = None


class _Block(nn.Module):
    """Wraps a block so that it is skipped before the requested range, and exits the forward pass at the range's end.

    Args:
        block: the wrapped block.
    """

    def __init__(self, block: nn.Module, number: int, blocks: PretrainedBlocks) -> None:
        super().__init__()
        self.block, self._number, self._blocks = block, number, blocks
        for name in ("attention_type", "layer_type", "is_sliding"):  # which some models read
            if hasattr(block, name):
                setattr(self, name, getattr(block, name))

    def forward(self, hidden: Tensor, *args: Any, **options: Any) -> Any:
        """Skip the block before the requested range, run it within, and raise `_EarlyExit` at the range's end."""
        begin, end, given = self._blocks.step
        if given is not None and self._number == max(0, begin - 1):
            hidden = given
        if self._number < begin:
            return hidden
        if self._number == end:
            raise _EarlyExit(hidden)
        found = self.block(hidden, *args, **options)
        if self._number + 1 == end:
            raise _EarlyExit(found)
        return found


class _Keys:
    """A stand-in for the key-value cache of `transformers` that passes new keys and values on to our attention."""

    def __init__(self, parts: Sequence[Part]) -> None:
        """Create a stand-in for the key-value cache of `transformers`, for the texts in `parts`."""
        self.parts = parts

    def update(self, keys: Tensor, values: Tensor, block: int, *_: Any, **__: Any) -> tuple[Any, Tensor]:
        """Return the keys bundled with the texts and the block's number, and the values; cache nothing."""
        return (self.parts, block, keys), values


def _attention(module: nn.Module, query: Tensor, keys: Any, values: Tensor, mask: Any, **options: Any) -> Any:
    """Our attention function for `transformers`, using per-text caches.

    It maps (1, heads, rows, width) to (1, rows, heads, width).
    """
    if unknown := [name for name in ("softcap", "s_aux", "position_bias") if options.get(name) is not None]:
        raise RunError(f"the model's attention needs `{unknown[0]}`, which is not supported")
    if mask is not None:
        raise RunError("the model's attention has a mask of its own, which is not supported")
    parts, block, new = keys
    scale, window = options.get("scaling"), options.get("sliding_window")
    return attention(parts, block, query[0], new[0], values[0], scale, window).transpose(0, 1)[None], None


class PretrainedBlocks:
    """Runs a range of the blocks of a causal model of `transformers`.

    Args:
        model: the model, which may have adapters.
        cache: the name of the model's argument for its key-value cache.

    Raises:
        RecipeError: if its blocks are not known.
    """

    def __init__(self, model: Any, cache: str) -> None:
        """Find the model's blocks, wrap them so that they can be skipped, and register our attention function."""
        import transformers

        self._model = getattr(model, "get_base_model", lambda: model)()
        self._cache, self.step = cache, _Step()
        self._config = self._model.config
        self._switch = find_rope_switch(self._config.get_text_config())
        _require_known_attention(self._model)
        self._parent, self._name = find_blocks(self._model)
        self._own = getattr(self._parent, self._name)
        self.count = len(self._own)
        self._passable = nn.ModuleList([_Block(each, number, self) for number, each in enumerate(self._own)])
        transformers.AttentionInterface.register(_ATTENTION, _attention)

    def compute(self, x: Tensor, parts: Sequence[Part], begin: int, end: int | None) -> Tensor:
        """Run the blocks from `begin` to `end` on the new tokens of several texts; see `LanguageModel.compute`."""
        if self._switch is None or len({each.start + each.tokens > self._switch for each in parts}) == 1:
            return self._run_model(x, parts, begin, end)
        # The model would encode the positions of all texts as those of the longest.
        texts = zip(x.split([each.tokens for each in parts]), parts, strict=True)
        return torch.cat([self._run_model(rows, [part], begin, end) for rows, part in texts])

    @contextmanager
    def without_ends(self) -> Iterator[None]:
        """Temporarily remove the embedding and the output layer, to mimic a machine that holds only blocks."""
        ends = self._model.get_input_embeddings(), self._model.get_output_embeddings()
        places = [
            (each, *child) for each in self._model.modules() for child in each.named_children() if child[1] in ends
        ]
        for parent, name, _ in places:
            setattr(parent, name, _Absent())
        try:
            yield
        finally:
            for parent, name, layer in places:
                setattr(parent, name, layer)

    def _run_model(self, x: Tensor, parts: Sequence[Part], begin: int, end: int | None) -> Tensor:
        """Call the model once with our attention and block list swapped in; return hidden states or logits."""
        given = None if x.dtype == torch.int64 else x[None]
        inputs = {"input_ids": x[None]} if given is None else {"inputs_embeds": given}
        options = {"position_ids": positions(parts)[None].to(x.device), self._cache: _Keys(parts), "use_cache": True}
        before = swap_attention(self._config, _ATTENTION)
        self.step = _Step(begin, end, given)
        setattr(self._parent, self._name, self._passable)
        try:
            found = self._model(**inputs, **options, logits_to_keep=last_rows(parts).to(x.device))
            return found.logits[0]  # type: ignore[no-any-return]
        except _EarlyExit as left:
            return left.hidden[0]
        finally:
            setattr(self._parent, self._name, self._own)
            self.step = _Step()
            swap_attention(self._config, before)


def find_rope_switch(config: Any) -> int | None:
    """Return the text length above which LongRoPE switches its scaling for all positions; None without LongRoPE."""
    rope = getattr(config, "rope_parameters", None) or {}
    for each in (rope, *rope.values()):  # some models have parameters for each kind of layer
        if isinstance(each, dict) and each.get("rope_type") == "longrope":
            return int(each["original_max_position_embeddings"])
    return None


def _require_known_attention(model: Any) -> None:
    """Raise `RecipeError` if the model uses a kind of attention that `rows.attention` does not implement."""
    config = model.config.get_text_config()
    kinds = set(getattr(config, "layer_types", None) or ()) - {"full_attention", "sliding_attention"}
    if kinds or getattr(config, "attn_logit_softcapping", None) or not accepts_other_attention(model):
        raise RecipeError(f"the attention of `{type(model).__name__}` is not supported, so it can't be divided")


def find_blocks(model: Any) -> tuple[nn.Module, str]:
    """Return the parent module of the model's list of transformer blocks, and the list's attribute name.

    Raises:
        RecipeError: if the model does not say which they are.
    """
    kinds = {_Absent.__name__, *list_block_classes(model)}
    for parent in model.modules():
        for name, each in parent.named_children():
            if isinstance(each, nn.ModuleList) and len(each) and all(type(one).__name__ in kinds for one in each):
                return parent, name
    raise RecipeError(f"`{type(model).__name__}` does not say which of its layers are blocks, so it can't be divided")


class Checkpoint(NamedTuple):
    """Facts about a pretrained model's checkpoint files.

    Args:
        dtypes: the stored dtype of each parameter and buffer, by name.
        missing: names of the weights that the files lack, which are initialized randomly.
        has_encoder: whether the files hold an encoder-decoder, of which the model is the decoder.
        adapted: the name of the base model, if the files hold `peft` adapters for it; else "".
    """

    dtypes: dict[str, torch.dtype]
    missing: list[str]
    has_encoder: bool
    adapted: str


def load_whole(transformers: Any, name: str) -> tuple[Any, Checkpoint]:
    """Load a whole causal model in its checkpoint's dtype, and return it with facts about the checkpoint."""
    if is_without_weights():
        return build_from_config(transformers, "AutoModelForCausalLM", name), Checkpoint({}, [], False, "")
    model, facts = transformers.AutoModelForCausalLM.from_pretrained(
        name, output_loading_info=True, **pretrained_options(name)
    )
    adapted = str(model.name_or_path) if getattr(model, "peft_config", None) else ""
    has_encoder = False
    if not adapted:
        config = transformers.AutoConfig.from_pretrained(name, **pretrained_options(name))
        is_saved_alone = type(model).__name__ in (config.architectures or ())
        has_encoder = getattr(config, "is_encoder_decoder", False) and not is_saved_alone
    dtypes = {key: each.dtype for key, each in model.state_dict().items()}
    missing = sorted(set(facts["missing_keys"]) & dict(model.named_parameters()).keys())
    return model, Checkpoint(dtypes, missing, has_encoder, adapted)


def load(transformers: Any, name: str, held: Held | None, *, as_stored: bool = False) -> Any:
    """Load a pretrained causal model, or only some of its layers, by default in float32.

    Args:
        name: the model's name on a model hub, or its folder.
        held: the parts of the model to load; the rest is never read. None: all.
        as_stored: whether it keeps the dtype of its checkpoint instead.
    """
    if held is None:
        model = load_whole(transformers, name)[0]
        return model if as_stored else model.float()
    config = transformers.AutoConfig.from_pretrained(name, **pretrained_options(name))
    with torch.device("meta"):
        whole = type(transformers.AutoModelForCausalLM.from_config(config, trust_remote_code=False))

    def init_partial_model(model: Any, config: Any, *others: Any, **options: Any) -> None:
        """Initialize the model, then replace the layers that this machine does not hold by `_Absent` placeholders."""
        whole.__init__(model, config, *others, **options)
        _require_known_attention(model)
        parent, name = find_blocks(model)
        blocks = getattr(parent, name)
        for number in range(len(blocks)):
            if number not in held.blocks:
                blocks[number] = _Absent()
        if not held.ends:
            model.set_input_embeddings(_Absent())
            model.set_output_embeddings(_Absent())

    if not held.ends:
        config.tie_word_embeddings = False
    # A part without blocks and ends may have no parameter by which `transformers` could tell its device.
    device = property(lambda model: next((each.device for each in model.parameters()), torch.device("cpu")))
    kind: Any = type(
        whole.__name__, (whole,), {"__init__": init_partial_model, "__module__": whole.__module__, "device": device}
    )
    try:
        return kind.from_pretrained(
            name, config=config, dtype="auto" if as_stored else torch.float32, **pretrained_options(name)
        )
    except AttributeError as error:  # its code reaches into a layer that is absent
        raise RecipeError(
            f"`{whole.__name__}` needs all of its layers on one machine, so it can't be divided"
        ) from error


def list_absent(model: nn.Module) -> list[str]:
    """Return the names of the layers that other machines have."""
    return [name for name, each in model.named_modules() if isinstance(each, _Absent)]


class _Absent(nn.Module):
    """A placeholder for a layer that another machine holds."""

    def forward(self, *_: Any, **__: Any) -> Any:
        """Raise `RunError`, because this layer is on another machine."""
        raise RunError("this part of the model is on another machine")
