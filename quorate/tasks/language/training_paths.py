"""Chooses how a model of `transformers` is called on packed documents, by testing it on synthetic tokens.

The reference is the plain call of the model on each document alone. Packing is used only if it gives the same logits at
the full length of a sequence, and if no gradient flows from one document into another.
"""

from __future__ import annotations

import logging
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from quorate.core.errors import RecipeError
from quorate.core.library_versions import require_version
from quorate.core.registry import short
from quorate.tasks.language.measurement import are_close, call_plain, sample_logits, synthetic_tokens
from quorate.tasks.language.model import document_spans
from quorate.tasks.language.packing import unpack
from quorate.tasks.models.transformers_internals import get_attention, uses_grouped_experts

_SHORT = 12  # tokens of the measurements that don't depend on the length
_BEGINS = (0, 3, 4, 7)  # of the documents in a packed sequence; one has a single token, as padding has
_LOSS_ROUNDING = 4e-6  # of a loss in float32, relative

Packing = Literal["positions", "mask"]


class TrainingPath(NamedTuple):
    """How a model is called on packed documents in training.

    Args:
        packing: "positions": with `position_ids` that restart, from which `transformers` builds its masks; "mask": with
            an explicit `attention_mask`, too; None: on each document alone, which is the plain path.
        reason: why the plain path is taken.
        auxiliary: whether the model's own loss has a term besides the cross-entropy.
    """

    packing: Packing | None
    reason: str | None = None
    auxiliary: bool = False


class _Selections(TorchFunctionMode):
    """Records the sizes of the dimensions from which `topk` selects.

    A size that grows with the text reveals top-k attention, whereas the number of experts is constant.
    """

    def __init__(self) -> None:
        """Begin an empty record of the sizes of the dimensions from which `topk` selects."""
        super().__init__()
        self.sizes = set[int]()

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Call the function and, if it is `topk`, record the size of the dimension that it shortens."""
        result = function(*args, **(kwargs or {}))
        if function in (torch.topk, Tensor.topk) and args:
            self.sizes |= {size for size, kept in zip(args[0].shape, result[0].shape, strict=True) if kept < size}
        return result


def call_packed(model: Any, packing: Packing, tokens: Tensor, positions: Tensor, sees: Tensor) -> Tensor:
    """Return the logits (n, length, vocabulary) of packed sequences; see `quorate.tasks.language.packing.unpack`."""
    mask = None
    if packing == "mask":
        mask = sees.unsqueeze(-3)
        if get_attention(model.config.get_text_config()) != "sdpa":
            mask = torch.zeros_like(mask, dtype=torch.float32).masked_fill(~mask, torch.finfo(torch.float32).min)
    logits: Tensor = model(input_ids=tokens, attention_mask=mask, position_ids=positions, use_cache=False).logits
    return logits


def choose_path(model: Any, name: str, length: int) -> TrainingPath:
    """Test on synthetic tokens whether and how documents can be packed into sequences of `length` for this model.

    Raises:
        RecipeError: if the model is not causal, or can't be called on tokens alone.
    """
    x = synthetic_tokens(model, 2, length)
    x[0, 0] = -1 - x[0, 0]  # one document of the full length shows windows and limits
    x[1] = mark_documents(x[1])
    try:
        _require_causal(model, name)
        if _has_auxiliary_loss(model):
            why = "its configuration adds an auxiliary loss, which is computed for each document"
            return TrainingPath(None, why, auxiliary=True)
        tokens = unpack(x)[0]
        documents = [tokens[row, begin:end] for row, begin, end in document_spans(x)]
        with _Selections() as of_long:
            alone = [sample_logits(call_plain(model, documents[0]).logits[0])]
        with _Selections() as of_short:
            alone += [sample_logits(call_plain(model, each).logits[0]) for each in documents[1:]]
    except RecipeError:
        raise
    except Exception as error:
        if isinstance(error, NotImplementedError) and uses_grouped_experts(model.config):
            require_version("mixtures of experts in this version of transformers", "torch", "2.9")
        raise RecipeError(
            f"`{name}` fails in `transformers` on a text of up to {length} tokens: {short(error)}",
            "a smaller `length`, or a causal language model that takes `input_ids` alone",
        ) from error
    if of_long.sizes - of_short.sizes:
        return TrainingPath(None, "this model attends to the top k tokens, and packing changes how it breaks ties")
    expected = torch.cat(alone)
    by_positions, reason = _try_packing(model, "positions", x, expected)
    by_mask, _ = _try_packing(model, "mask", x, expected)
    # `torch.vmap` can't take the code by which transformers finds the documents. So the explicit mask is preferred if
    # it is the very mask that transformers builds, which identical bits show.
    if by_mask is not None and (by_positions is None or torch.equal(by_mask, by_positions)):
        return TrainingPath("mask")
    return TrainingPath(None, reason) if by_positions is None else TrainingPath("positions")


def _try_packing(model: Any, packing: Packing, x: Tensor, expected: Tensor) -> tuple[Tensor | None, str | None]:
    """Test a packing method; return (sampled logits, None) if it matches `expected`, or else (None, reason)."""
    try:
        if _leaks_between_documents(model, packing):
            return None, "packed documents would influence each other in this model"
        found = sample_logits(call_packed(model, packing, *unpack(x))).flatten(0, 1)
        if not are_close(model, unpack(x[:1])[0][0], found, expected):
            return None, "this model computes different logits for a packed document than for the document alone"
    except Exception as error:
        return None, f"this model fails on packed documents ({short(error)})"
    return found, None


def _leaks_between_documents(model: Any, packing: Packing) -> bool:
    """Return whether a packed document's logits depend on the documents before it.

    Without a leak, the gradient with respect to their embeddings is exactly 0, so rounding can't hide a small leak.
    """
    x, last, embedded = mark_documents(synthetic_tokens(model, 1, _SHORT)[0])[None], _BEGINS[-1], list[Tensor]()

    def capture_embeddings(_module: Any, _inputs: Any, output: Tensor) -> Tensor:
        """Forward hook that makes the embeddings a leaf tensor, so that their gradient can be computed."""
        embedded.append(output.detach().requires_grad_())
        return embedded[-1].clone()

    with model.get_input_embeddings().register_forward_hook(capture_embeddings), torch.enable_grad():
        logits = call_packed(model, packing, *unpack(x))[0, last:]
        (gradient,) = torch.autograd.grad(logits.square().sum(), embedded[0])
    return bool(gradient.reshape(_SHORT, -1)[:last].any())


def _require_causal(model: Any, name: str) -> None:
    """Raise `RecipeError` if the model's logits depend on later tokens."""
    first, second = synthetic_tokens(model, 2, _SHORT)
    same = _SHORT // 2 + 1
    second[:same] = first[:same]
    found, expected = (sample_logits(call_plain(model, each).logits[0, :same]) for each in (first, second))
    if not are_close(model, first, found, expected):
        is_encoder = getattr(model.config, "is_decoder", None) is False
        raise RecipeError(
            f"`{name}` is not causal as it is configured: it sees the tokens that it has to predict",
            'a causal model, such as "distilbert/distilgpt2"'
            + (', or `"is_decoder": true` in the `config.json` of a copy' if is_encoder else ""),
        )


def _has_auxiliary_loss(model: Any) -> bool:
    """Return whether the loss that the model computes from labels is more than a cross-entropy."""
    tokens = synthetic_tokens(model, 1, _SHORT)[0]
    logger = logging.getLogger("transformers")
    level = logger.level
    logger.setLevel(logging.ERROR)  # some models remark on the loss that they choose
    try:
        output = call_plain(model, tokens, labels=tokens[None])
        loss, logits = float(output.loss), output.logits[0].float()
    except Exception:  # it has no loss of its own
        return False
    finally:
        logger.setLevel(level)
    # The decoders of translation models expect labels that the caller has shifted.
    known = functional.cross_entropy(logits[:-1], tokens[1:]), functional.cross_entropy(logits, tokens)
    return all(abs(loss - float(each)) > _LOSS_ROUNDING * float(each) for each in known)


def mark_documents(tokens: Tensor) -> Tensor:
    """Mark a few fixed positions in tokens (length,) as document starts, to make a packed sequence for tests."""
    begins = [each for each in _BEGINS if each < len(tokens)]
    marked = tokens.clone()
    marked[begins] = -1 - tokens[begins]
    return marked
