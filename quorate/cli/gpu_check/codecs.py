"""Compares the Triton kernels with the codecs' PyTorch code on the CPU."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from quorate.cli.gpu_check.findings import Mismatch, Skipped
from quorate.core.layout import Layout
from quorate.core.prng import Rand, StepContext
from quorate.exchange.codec_candidates import build_candidate
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.encoding import kernels
from quorate.exchange.exchange import Exchange
from quorate.programs.local_steps.change_buckets import make_bucket
from quorate.programs.local_steps.fragments import join_buckets

STREAMED = ("int2", "int4", "int8", "sparse_sign")
_ENTRIES = 20_011  # several programs of a kernel, and an incomplete block
_ROUNDING = 1e-5  # of sums in another order
_CONTEXT = StepContext(0, 0, 1, Rand(0))
_CPU = torch.device("cpu")


def _draw(seed: int) -> Tensor:
    return torch.randn(_ENTRIES, generator=torch.Generator().manual_seed(seed))


def _require_kernels(device: torch.device) -> None:
    if not kernels.usable(torch.zeros(1, device=device)):
        raise Skipped("no kernels, which need triton, a C compiler and compute capability 8.0; codecs are slower")


def _require_close(name: str, found: Tensor, expected: Tensor) -> None:
    error = float((found.cpu() - expected).abs().max())
    if not error <= _ROUNDING:
        raise Mismatch(f"`{name}` differs by up to {error:.2g} from its result on the CPU")


def check_gradient_codecs(device: torch.device) -> str:
    """Encode and decode an update with each codec that has kernels."""
    _require_kernels(device)
    codecs = {name: build_candidate(name) for name in ("int2", "int4", "int8", "sign", "one_bit")}
    codecs["top_k"] = TopK(ratio=0.01)
    for name, codec in codecs.items():
        exchange = Exchange(codec)
        results = []
        for update in (_draw(0).to(device), _draw(0)):
            message, _ = exchange.encode(update.clone(), exchange.init(update), _CONTEXT)
            results.append(exchange.decode(message, update, _CONTEXT))
        _require_close(name, *results)
    return f"{', '.join(codecs)} equal the CPU's"


def _stream_once(name: str, device: torch.device) -> Tensor:
    """Return both models after a round of two buckets, in which this worker's own message is the answer."""
    layout = Layout.from_module(nn.Linear(_ENTRIES, 1, bias=False, device="meta"))
    like = torch.empty(0, device=device)
    places = (slice(0, _ENTRIES // 3), slice(_ENTRIES // 3, _ENTRIES))
    buckets = [make_bucket(each, layout, Exchange(build_candidate(name)), like) for each in places]
    (fragment,) = join_buckets([buckets], device)
    local = _draw(1).to(device)
    average = _draw(2).to(device)
    contexts = [_CONTEXT] * len(buckets)
    change = fragment.encode(local, average, contexts)
    change.wait()
    fragment.merge_answer(local, average, change.messages, None, contexts)
    fragment.merge_answer(local, average, change.messages, change, contexts)
    return torch.cat([local, average])


def check_streamed_codecs(device: torch.device) -> str:
    """Encode a change, copy it through pinned memory, and merge it."""
    _require_kernels(device)
    for name in STREAMED:
        _require_close(name, _stream_once(name, device), _stream_once(name, _CPU))
    return f"{', '.join(STREAMED)} equal the CPU's"
