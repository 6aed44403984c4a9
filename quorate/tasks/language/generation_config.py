"""Applies a model's `generation_config` to its logits, using the logits processors of `transformers`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

_SAMPLING = ("temperature", "top_k", "top_p", "min_p", "typical_p", "epsilon_cutoff", "eta_cutoff")
_NOT_APPLIED = (
    *("num_beams", "penalty_alpha", "guidance_scale", "stop_strings", "watermarking_config"),
    *("encoder_repetition_penalty", "encoder_no_repeat_ngram_size", "exponential_decay_length_penalty"),
)


def make_processor(
    config: Any, prompt_length: int, max_tokens: int, device: torch.device | str = "cpu"
) -> Callable[[list[int], Tensor], Tensor] | None:
    """Return a function that applies the config to logits; None if it would change nothing.

    The function maps (tokens so far, next logits (vocabulary,)) to logits.

    The processors and their order are those of `generate` in `transformers`.
    """
    import transformers as library

    ends = config.eos_token_id
    steps = library.LogitsProcessorList()
    if config.sequence_bias:
        steps.append(library.SequenceBiasLogitsProcessor(config.sequence_bias))
    if config.repetition_penalty not in (None, 1):
        steps.append(library.RepetitionPenaltyLogitsProcessor(float(config.repetition_penalty)))
    if config.no_repeat_ngram_size:
        steps.append(library.NoRepeatNGramLogitsProcessor(config.no_repeat_ngram_size))
    if config.bad_words_ids:
        steps.append(library.NoBadWordsLogitsProcessor(config.bad_words_ids, ends))
    least = config.min_length if config.min_new_tokens is None else prompt_length + config.min_new_tokens
    if least and ends is not None:
        steps.append(library.MinLengthLogitsProcessor(least, ends, device))
    if config.forced_bos_token_id is not None:
        steps.append(library.ForcedBOSTokenLogitsProcessor(config.forced_bos_token_id))
    if config.forced_eos_token_id is not None:
        steps.append(
            library.ForcedEOSTokenLogitsProcessor(prompt_length + max_tokens, config.forced_eos_token_id, device)
        )
    if config.suppress_tokens:
        steps.append(library.SuppressTokensLogitsProcessor(config.suppress_tokens, device))
    if config.begin_suppress_tokens:
        begin = prompt_length + (prompt_length == 1 and config.forced_bos_token_id is not None)
        steps.append(library.SuppressTokensAtBeginLogitsProcessor(config.begin_suppress_tokens, begin, device))
    if not steps:
        return None
    return lambda tokens, logits: steps(torch.tensor([tokens], device=device), logits[None].clone())[0]


def describe_unused(config: Any) -> str | None:
    """Return a sentence on the settings that `transformers` would apply, but that are not used here."""
    names = (*(_SAMPLING if getattr(config, "do_sample", False) else ()), *_NOT_APPLIED)
    values = {name: getattr(config, name, None) for name in names}
    unused = ", ".join(f"{name} = {value}" for name, value in values.items() if value and value != 1)
    return f"ignored settings of the model's generation_config: {unused}" if unused else None
