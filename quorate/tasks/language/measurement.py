"""Helpers that probe a model of `transformers` on synthetic tokens, without reading data or changing state."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from quorate.core.global_generators import seed_temporarily
from quorate.core.memory import release_freed_memory

_COLUMNS = 256  # logits of each position that are compared
_ROUNDING = 2e-4  # of logits in float32, relative to their spread
_MOST_ROUNDING = 2e-2  # likewise, of a model that is measured to amplify rounding
_MARGIN = 8  # of an error over the measured rounding


def call_plain(model: Any, tokens: Tensor, **more: Any) -> Any:
    """Return the model's output for the tokens (length,) of one document."""
    return model(input_ids=tokens[None], use_cache=False, **more)


def synthetic_tokens(model: Any, rows: int, length: int) -> Tensor:
    """Return deterministic pseudo-random token ids (rows, length) that exclude the model's special tokens."""
    configs = model.config.to_dict(), model.config.get_text_config().to_dict()
    special = {each for config in configs for key, each in config.items() if "token_i" in key and isinstance(each, int)}
    ordinary = [each for each in range(min(configs[1].get("vocab_size") or 256, 4096)) if each not in special]
    chosen = torch.randint(len(ordinary), (rows, length), generator=torch.Generator().manual_seed(0))
    return torch.tensor(ordinary)[chosen].to(next(model.parameters()).device)


def sample_logits(logits: Tensor) -> Tensor:
    """Return an evenly spaced subset of the vocabulary's logits at each position, as float32, for cheap comparisons."""
    return logits[..., :: max(1, logits.shape[-1] // _COLUMNS)].float().clamp(min=-1e4)


def find_error(found: Tensor, expected: Tensor) -> float:
    """Return the largest per-position error of logits (positions, vocabulary).

    The error is relative to the spread of the expected logits.
    """
    if found.shape != expected.shape:
        return math.inf
    allowed = expected > -1e4  # some models rule tokens out
    mean = (expected * allowed).sum(-1, keepdim=True) / allowed.sum(-1, keepdim=True)
    spread = ((expected - mean) * allowed).norm(dim=-1)
    return float(((found - expected).norm(dim=-1) / spread.clamp(min=1e-30)).max())


def are_close(model: Any, tokens: Tensor, found: Tensor, expected: Tensor) -> bool:
    """Return whether logits (positions, vocabulary) are equal up to the model's rounding on tokens (length,)."""
    error = find_error(found, expected)
    return error <= _ROUNDING or (error <= _MOST_ROUNDING and error <= _MARGIN * _measure_rounding(model, tokens))


def _measure_rounding(model: Any, tokens: Tensor) -> float:
    """Return the relative change of the logits when the embeddings are perturbed by float32 rounding noise.

    Models with very large attention scores, such as Pythia, amplify rounding a hundred times more than others.
    """

    def add_rounding_noise(_module: Any, _inputs: Any, output: Tensor) -> Tensor:
        """Perturb a module's output by seeded relative noise of the size of float32 epsilon (a forward hook)."""
        noise = torch.randn(output.shape, generator=torch.Generator().manual_seed(0)).to(output)
        return output * (1 + torch.finfo(torch.float32).eps * noise)

    expected = sample_logits(call_plain(model, tokens).logits[0])
    with model.get_input_embeddings().register_forward_hook(add_rounding_noise):
        return find_error(sample_logits(call_plain(model, tokens).logits[0]), expected)


def measure[T](model: Any, function: Callable[[], T]) -> T:
    """Call `function` with the model in evaluation mode and without gradients.

    The modes and the random state are restored afterwards.

    It runs in its own thread, which the caller's autocast, inference mode and FLOP counters don't affect.
    """

    def run() -> T:
        """Call `function` in evaluation mode, without gradients, and with a temporary fixed seed."""
        with _evaluation_mode(model), torch.no_grad(), seed_temporarily(0, next(model.parameters()).device):
            return function()

    with ThreadPoolExecutor(1, "measurement") as thread:
        result = thread.submit(run).result()
    release_freed_memory()  # glibc keeps what a thread has freed in a heap that the others don't use
    return result


@contextmanager
def _evaluation_mode(model: Any) -> Iterator[None]:
    """Put the model into evaluation mode, and restore each submodule's own mode on exit."""
    modes = [(module, module.training) for module in model.modules()]
    model.eval()
    try:
        yield
    finally:
        for module, mode in modes:
            module.training = mode
