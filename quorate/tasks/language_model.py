"""Train a language model on your own texts or chats: a pretrained one, whole or by adapters, or a new small one.

file = "letters/*.txt"                  # or a table, or JSON lines with texts or chats
model = "distilbert/distilgpt2"         # or "gpt", with `layers`, `width` and `heads`

[task.lora]                             # adapters: only they are trained, sent and stored
r = 8
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal

import numpy as np
import torch
from torch import Tensor, nn

from quorate.core.errors import DataError, MissingFile, RecipeError
from quorate.core.prng import Rand
from quorate.core.registry import ADDED
from quorate.tasks import Data, Task, TaskProperties
from quorate.tasks.common.split_options import get_split_options
from quorate.tasks.data import CompactData
from quorate.tasks.data.absent import AbsentData, require_wanted
from quorate.tasks.data.held_out import split_indices
from quorate.tasks.language.corpus import Corpus, Encoder, Spans
from quorate.tasks.language.documents import iterate_documents
from quorate.tasks.language.formats import Format, Selection
from quorate.tasks.language.model import Gpt
from quorate.tasks.language.packing import AT_ONCE, pack
from quorate.tasks.language.pretrained import Lora, PretrainedModel
from quorate.tasks.language.quantization import Quantization, require_library
from quorate.tasks.language.remarks import Remarks
from quorate.tasks.language.tokens import Bytes, Pretrained, Tokens
from quorate.tasks.models.pretrained import load_tokenizer

_MEAN = (
    "both factors of the adapters are trained, and the mean of the clients' factors is not exactly the mean of their"
    ' products; with `a = "frozen"` in [task.lora], it is'
)
_EXAMPLES = (
    "an example is a sequence of {} tokens here, of which a text may have several;"
    ' `unit = "document"` in [task] protects whole texts'
)
_FEW = 10  # documents, of which each is for training and for the test
_COMPACT = 1 << 22  # tokens, from which sequences are held in narrow types


def _describe_sample(settings: Mapping[str, Any], tokens: int) -> str:
    """Describe what one sample is."""
    if settings.get("unit") == "document":
        return "one text"
    return f"one sequence of {tokens} tokens, not a text"


def _count_parameters(settings: Mapping[str, Any]) -> int:
    """Estimate the number of parameters of a new transformer; 0 for a pretrained one, whose size no setting gives."""
    if settings.get("model", "gpt") != "gpt":
        return 0
    return int(12 * settings["layers"] * settings["width"] ** 2)  # attention, and a hidden layer of 4 x width


@TaskProperties(
    sample=_describe_sample,
    has_sequences=True,
    generates_text=True,
    untrained_model="gpt",
    count_parameters=_count_parameters,
    model_settings=dict.fromkeys(("layers", "width", "heads", "dropout"), "gpt"),
)
def language_model(
    *,
    file: str | Sequence[str],
    data: Path | None = None,
    column: str = "text",
    prompt: Annotated[str, ADDED] = "",
    format: Annotated[Format, ADDED] = "auto",
    separator: str = "",
    owner: str = "",
    test_file: str | Sequence[str] = "",
    test: float = 0.1,
    length: int = 256,
    unit: Literal["sequence", "document"] = "sequence",
    model: str = "gpt",
    layers: int = 4,
    width: int = 128,
    heads: int = 4,
    dropout: float = 0.0,
    lora: Lora | None = None,
    quantize: Annotated[Quantization, ADDED] = "none",
) -> Task:
    r"""Predict the next token of texts; of chats, the answers; after prompts, their completions.

    Args:
        file: the training data, below the data folder: text files, tables, JSON, or a folder that `save_to_disk` of
            `datasets` wrote; one name, several, or a pattern such as "letters/*.txt".
        column: the table column or JSON key with the training content: texts, chats, completions or tokens. Fields with
            the usual names are found without it; see `format`.
        prompt: the column or key of the prompts, if `column` holds their completions, such as "question".
        format: the record format, needed if records have the fields of several: "text"; "chat" (`messages`,
            `conversations`, or a prompt and its completion as question and answer); "completion" (`prompt` and
            `completion`); "alpaca" (`instruction`, `input` and `output`); or "tokens" (`input_ids`, with `labels` or
            masks).
        separator: the string that separates the texts in a text file, such as "\\n\\n" for paragraphs; "": each file is
            one text.
        owner: the column or key that names each text's owner, for `[partition] name = "natural"`; "": a table or a file
            of JSON lines is one owner's, and so is a folder of text files.
        test_file: the file or files with the test texts; "": part of `file` is held out.
        test: the fraction of the texts that is held out if there is no `test_file`; with fewer than 10 texts, the end
            of each is held out.
        length: number of tokens in a sequence. Short texts are packed into one, without attending to each other. A
            longer text continues in the next sequence; a longer chat or completion is truncated.
        unit: the training sample, which is what DP-SGD protects. "sequence": a full sequence, so that a long text has
            several; "document": each text by itself, truncated to `length` tokens.
        model: "gpt", a new one of the sizes below, whose tokens are bytes; or a causal model of `transformers`, by its
            name on a model hub or by its folder.
        layers: number of layers of a `gpt`.
        width: hidden size of a `gpt`.
        heads: number of attention heads of a `gpt`; a divisor of `width`.
        dropout: dropout probability of a `gpt`, from 0 to below 1.
        lora: `[task.lora]` trains only adapters of a pretrained model, of the rank `r` (8), times `alpha` (16) / `r`,
            with `dropout` (0) of their inputs, in the layers that `targets` names, such as ["q_proj"]; by default, in
            those that `peft` chooses. With `a = "frozen"`, all workers keep the same random A, and train B.
        quantize: the format of the frozen weights under `[task.lora]`. "none": the dtype of the checkpoint; "nf4":
            linear layers in 4 bits (QLoRA), which needs the extra `quantization`. Both compute in float32.

    Returns:
        A task with x (n, length + 1), int64, and y (n, length); see `quorate.tasks.language.packing`. Its model returns
        each token's negative log likelihood; `perplexity` is the exponential of their mean.

    Raises:
        RecipeError: if a setting is out of range.
        DataError: if there are no texts.
    """
    _require_sizes(length, layers, width, heads, dropout)
    if quantize != "none":
        if lora is None:
            raise RecipeError(
                f'quantize = "{quantize}" is for frozen weights, but without adapters all weights are trained',
                "add [task.lora] to a pretrained model, or leave out `quantize`",
            )
        require_library()
    if model == "gpt":
        if lora is not None:
            raise RecipeError("adapters are for pretrained models", 'model = "distilbert/distilgpt2", for example')
        build: Callable[[], nn.Module] = partial(Gpt, layers, width, heads, length, dropout)
    else:
        is_old = get_split_options().before_0_10
        build = partial(PretrainedModel, model, length, lora, quantize=quantize, allows_partial_load=is_old)
    tokens = load_tokens(model)
    corpus, remarks = Corpus(tokens.size), Remarks()

    def add_files(names: str | Sequence[str]) -> int:
        """Add the documents of some files to the corpus, and return the total number of documents so far."""
        documents = iterate_documents(data, names, Selection(format, column, prompt), owner, separator, remarks)
        deque(Encoder(tokens, length, remarks).add_all(documents, corpus), maxlen=0)
        return len(corpus.documents.starts)

    try:
        require_wanted()
        count = add_files(file)
    except MissingFile as error:  # of a federation's server, which needs none
        x, y, notes = torch.zeros(0, length + 1, dtype=torch.int64), torch.zeros(0, length), []
        train: Data = AbsentData(x, y, error)
        held_out = Data(x, y)
    else:
        if test_file:
            add_files(test_file)
        train, held_out = _split_and_pack(corpus, count, test, length, tokens, unit == "document", remarks)
        notes = remarks.list_notes()
    cautions = {} if unit == "document" else {"examples": _EXAMPLES.format(length)}
    if lora is not None and lora.a == "trained":
        cautions["mean"] = _MEAN
    return Task(
        model=build,
        loss=loss,
        train=train,
        test=held_out,
        metrics={"perplexity": perplexity},
        notes=notes,
        tokens=length,
        cautions=cautions,
        guess=partial(unigram_baseline, train, tokens.size),
        pretrained=model != "gpt",
    )


def load_tokens(model: str) -> Tokens:
    """Return the tokenizer for the setting `model`: bytes for "gpt", otherwise the pretrained model's own."""
    return Bytes() if model == "gpt" else Pretrained(load_tokenizer(model))


def unigram_baseline(train: Data, tokens: int, x: Tensor) -> Tensor:
    """Return each token's negative log likelihood under a unigram model of the training texts.

    Unseen tokens share a total count equal to the number of distinct seen tokens: see Witten and Bell, "The
    zero-frequency problem", IEEE Transactions on Information Theory 37, 1991, method C.

    Args:
        tokens: the vocabulary size.
        x: (n, length + 1), packed sequences.
    """
    counts, rows = torch.zeros(tokens, dtype=torch.float64), max(1, AT_ONCE // train.x.shape[1])
    for known, y in zip(train.x.split(rows), train.y.split(rows), strict=True):
        counts += torch.bincount(known[:, 1:][y > 0].long(), minlength=tokens)
    different, unseen = int((counts > 0).sum()), int((counts == 0).sum())
    counts[counts == 0] = max(1, different) / max(1, unseen)
    following = torch.where(x < 0, -1 - x, x)[:, 1:].long()
    return (counts.sum().log() - counts.log()).float()[following]


def loss(output: Tensor, y: Tensor) -> Tensor:
    """Return the mean of the per-token losses (n, length) over all unmasked tokens of a batch.

    `transformers` computes the mean in the same way.
    """
    full_sequences = ((y > 0).sum(dim=-1) / y.shape[-1]).sum()
    return _sum_per_position(output, y) / torch.where(full_sequences > 0, full_sequences, 1.0)


def _sum_per_position(output: Tensor, y: Tensor) -> Tensor:
    """Return the sum of the unmasked tokens' losses, divided by the sequence length.

    This is the loss of one example in DP-SGD: each token counts the same, whatever the other examples are.
    """
    return (output * ((y > 0) * (1 / y.shape[-1]))).sum()


loss.normalizer = lambda y: float((y > 0).sum())  # type: ignore[attr-defined]
loss.of_example = _sum_per_position  # type: ignore[attr-defined]


def perplexity(output: Tensor, y: Tensor) -> float:
    """Return the perplexity: the exponential of the mean per-token loss, weighted by `y`."""
    return math.exp(min(700.0, float((output.double() * y).sum() / y.sum())))


def _require_sizes(length: int, layers: int, width: int, heads: int, dropout: float) -> None:
    """Validate the sequence length, and the sizes and dropout of a `gpt`."""
    for name, value, usual in (
        ("length", length, 256),
        ("layers", layers, 4),
        ("width", width, 128),
        ("heads", heads, 4),
    ):
        if not 1 <= value <= 2**20:
            raise RecipeError(f"`{name}` must be a positive integer; got {value}", f"{name} = {usual}")
    if width % heads:
        raise RecipeError(
            f"{heads} heads can't share a width of {width} equally", f"width = {heads * (width // heads + 1)}"
        )
    if not 0 <= dropout < 1:
        raise RecipeError(f"`dropout` is a number from 0 to below 1; got {dropout}", "dropout = 0.1")


def _split_and_pack(
    corpus: Corpus, count: int, share: float, length: int, tokens: Tokens, alone: bool, remarks: Remarks
) -> tuple[Data, Data]:
    """Split the corpus into training and test documents, and return both packed into sequences.

    Args:
        count: number of documents from `file`. Any later ones are the test set; without them, the fraction `share` is
            held out.
        alone: whether each training document gets exactly one sequence of its own.
    """
    every = corpus.documents
    if count < len(every.starts):
        own, others = every.select(slice(count)), every.select(slice(count, None))
    elif count >= _FEW or not corpus.is_all_learnt or not share:
        own, others = (every.select(each.numpy()) for each in split_indices(count, share))
    else:
        remarks.add(f"the last {100 * share:.3g}% of each text is held out for testing, because there are few texts")
        own, others = _divide_texts(every, share)
    # Owners are numbered in the order in which the training's documents name them, and then the test's.
    first = np.unique(np.concatenate([own.owners, others.owners]), return_index=True)[1]
    numbers = torch.from_numpy(first.argsort().argsort())
    held_out = _pack_data(corpus, others, numbers, length, tokens, alone=False) if len(others.starts) else None
    train = _pack_data(corpus, own, numbers, length, tokens, alone)
    if alone and (long := int((own.sizes > length + 1).sum())):
        remarks.add(f"of {long:,} texts, only the first {length} tokens are learnt")
    learnt = np.count_nonzero(train.y.numpy())
    remarks.add(f"{len(own.starts):,} texts, of which {learnt:,} tokens are learnt in {len(train):,} sequences")
    if held_out is None:
        held_out = Data(*(each[:0] for each in train.take(torch.arange(1), Rand(0), ("evaluation",))))
    return train, held_out


def _divide_texts(texts: Spans, share: float) -> tuple[Spans, Spans]:
    """Split each text into a beginning for training, and an end with the fraction `share` of its tokens for testing."""
    if not 0 < share < 1:
        raise RecipeError(f"`test` must be a fraction between 0 and 1; got {share}", "test = 0.1")
    kept = np.maximum(1, texts.sizes - np.maximum(1, np.round(share * texts.sizes).astype(np.int64)))
    return texts._replace(sizes=kept), texts._replace(starts=texts.starts + kept - 1, sizes=texts.sizes - kept + 1)


def _pack_data(corpus: Corpus, documents: Spans, owners: Tensor, length: int, tokens: Tokens, alone: bool) -> Data:
    """Pack documents into `Data` with loss weights; no sequence mixes the texts of two owners.

    Args:
        owners: the key of each owner, by its index in the corpus.
        alone: whether each document has one sequence. Its targets depend on no other document then.

    Raises:
        DataError: if no token counts in the loss.
    """
    x, learnt, numbers, origins = pack(corpus, documents, length, tokens.end, tokens.size, alone)
    if not len(x):
        raise DataError(
            "there is too little text to train and to test", "add more text; in chats, only the answers count"
        )
    weight = 1 / length if alone else len(x) / int(np.count_nonzero(learnt.numpy()))
    if x.numel() >= _COMPACT:
        return CompactData(x, learnt, owners[numbers], weight=weight).set_origins(origins)
    return Data(x.long(), learnt * weight, owners[numbers]).set_origins(origins)
