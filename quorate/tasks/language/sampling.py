"""The choice of the next token from a model's logits, and the log-probabilities of tokens.

The filters and their order are those of `generate` in `transformers`: temperature, `top_k`, `top_p`, `min_p`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor


@dataclass(frozen=True)
class Sampling:
    """How tokens are chosen.

    Args:
        max_tokens: The largest number of new tokens.
        temperature: The divisor of the logits; 0 chooses the likeliest token.
        top_p: The probability that the likeliest tokens must reach together; only they are candidates.
        seed: The seed of the random choice; equal seeds give equal texts.
        stop: Texts that end the new text, and are left out.
        top_k: The number of likeliest tokens that are candidates; 0: all.
        min_p: The lowest probability of a candidate, as a fraction of the likeliest token's.
        repetition_penalty: The divisor of positive logits, and the factor of negative ones, for tokens that occur in
            the prompt or the new text; None: that of the model's `generation_config`.
        frequency_penalty: The amount that is subtracted from a token's logit for each occurrence in the new text.
        presence_penalty: The amount that is subtracted once from the logit of a token that occurs in the new text.
        logprobs: The number of likeliest tokens that are recorded with each token's `Score`; None records no scores.
        scores_prompt: Whether the tokens of the prompt get scores, too.
    """

    max_tokens: int = 128
    temperature: float = 1.0
    top_p: float = 1.0
    seed: int = 0
    stop: Sequence[str] = ()
    top_k: int = 0
    min_p: float = 0.0
    repetition_penalty: float | None = None
    frequency_penalty: float = 0.0
    presence_penalty: float = 0.0
    logprobs: int | None = None
    scores_prompt: bool = False


class Score(NamedTuple):
    """The log-probability of a token under the model itself, before penalties, temperature and filters.

    Args:
        top: The likeliest tokens at its position with their log-probabilities, in descending order.
    """

    token: int
    logprob: float
    top: Sequence[tuple[int, float]]


def score_tokens(logits: Tensor, tokens: Sequence[int], top: int) -> list[Score]:
    """Return the scores of n tokens, given the logits (n, vocabulary) that predict them."""
    logprobs = logits.log_softmax(dim=1)
    own = logprobs[torch.arange(len(tokens)), list(tokens)].tolist()
    values, indices = (each.tolist() for each in logprobs.topk(min(top, logits.shape[1])))
    return [
        Score(token, own[row], list(zip(indices[row], values[row], strict=True))) for row, token in enumerate(tokens)
    ]


def penalize_repetition(logits: Tensor, tokens: Sequence[int], penalty: float) -> Tensor:
    """Apply the repetition penalty of Keskar et al., "CTRL", 2019, section 4.1, in the form of `transformers`."""
    seen = torch.tensor(list(set(tokens)), device=logits.device)
    own = logits[seen]
    return logits.index_put((seen,), torch.where(own < 0, own * penalty, own / penalty))


def penalize_occurrences(logits: Tensor, new_tokens: Sequence[int], sampling: Sampling) -> Tensor:
    """Apply the frequency and presence penalties of OpenAI's API."""
    if not new_tokens or not (sampling.frequency_penalty or sampling.presence_penalty):
        return logits
    counts = torch.bincount(torch.tensor(new_tokens, device=logits.device), minlength=len(logits))
    return logits - counts * sampling.frequency_penalty - (counts > 0) * sampling.presence_penalty


def choose_token(logits: Tensor, sampling: Sampling, generator: torch.Generator) -> int:
    """Draw the next token from its logits (vocabulary,), with a generator of their device."""
    if sampling.temperature <= 0:
        return int(logits.argmax())
    scaled = logits / sampling.temperature
    if not math.isfinite(scaled.max()):  # the temperature is so low that the quotient overflows
        return int(logits.argmax())
    if 0 < sampling.top_k < len(scaled):
        scaled.masked_fill_(scaled < scaled.topk(sampling.top_k).values[-1], -math.inf)
    likely = scaled.softmax(dim=0)
    if sampling.top_p < 1:
        order = likely.sort(descending=True)
        before = order.values.cumsum(0) - order.values
        kept = order.values[1:].masked_fill(before[1:] >= sampling.top_p, 0)
        likely.scatter_(0, order.indices[1:], kept)
    if sampling.min_p > 0:
        likely.masked_fill_(likely < sampling.min_p * likely.max(), 0)
    return int(torch.multinomial(likely, 1, generator=generator))
