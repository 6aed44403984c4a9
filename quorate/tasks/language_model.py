"""Train a language model on your own texts or chats: a pretrained one, whole or by adapters, or a new small one.

file = "letters/*.txt"                  # or a table, or JSON lines with texts or chats
model = "distilbert/distilgpt2"         # or "gpt", with `layers`, `width` and `heads`

[task.lora]                             # adapters: only they are trained, sent and stored
r = 8
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Literal, NamedTuple

import torch
from torch import Tensor, nn

from quorate.core.errors import DataError, MissingFile, RecipeError
from quorate.tasks import Data, Task
from quorate.tasks.data.absent import AbsentData
from quorate.tasks.data.held_out import divided
from quorate.tasks.data_gate.people import NOBODY, join_origins
from quorate.tasks.language.documents import Document, read_documents
from quorate.tasks.language.model import Gpt
from quorate.tasks.language.packing import Sequences, beginnings, opened, packed
from quorate.tasks.language.pretrained import Lora, PretrainedModel
from quorate.tasks.language.tokens import Bytes, Piece, Pretrained, Tokens
from quorate.tasks.models.pretrained import tokenizer

_MEAN = (
    "both factors of the adapters are trained, and the mean of the clients' factors is not exactly the mean of their"
    ' products; with `a = "frozen"` in [task.lora], it is'
)
_EXAMPLES = (
    "an example is a sequence of {} tokens here, of which a text may have several;"
    ' `unit = "document"` in [task] protects whole texts'
)
_FEW = 10  # documents, of which each is for training and for the test


def language_model(
    *,
    file: str | Sequence[str],
    data: Path | None = None,
    column: str = "text",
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
) -> Task:
    """Predict the next token of texts; of chats, the answers.

    Args:
        file: below the data folder: text files, tables or JSON lines; several, or a pattern such as "letters/*.txt".
        column: of a table, or the key of JSON lines, that holds the texts; the key `messages` holds a chat.
        separator: between the texts of a text file, such as "\\n\\n" for paragraphs; "": each file is one text.
        owner: the column or key that names each text's owner, for `[partition] name = "natural"`; "": a table or a file
            of JSON lines is one owner's, and so is a folder of text files.
        test_file: with the texts for the test; "": some of `file` are for the test.
        test: the share of texts for the test, if they have no file; of fewer than 10, it is the end of each.
        length: tokens of a sequence. Short texts share one, without seeing each other; longer ones are cut.
        unit: what a sample for the training is, which DP-SGD protects. "sequence": full ones, so that a long text has
            several; "document": each text by itself, of which the first `length` tokens are learnt.
        model: "gpt", a new one of the sizes below, whose tokens are bytes; or a causal model of `transformers`, by its
            name on a model hub or by its folder.
        layers: of a `gpt`.
        width: of a `gpt`: length of the vectors between layers.
        heads: of a `gpt`: of each attention; a divisor of `width`.
        dropout: of a `gpt`: the share of numbers that are set to 0 in training, from 0 to below 1.
        lora: `[task.lora]` trains only adapters of a pretrained model, of the rank `r` (8), times `alpha` (16) / `r`,
            with `dropout` (0) of their inputs, in the layers that `targets` names, such as ["q_proj"]; by default, in
            those that `peft` chooses. With `a = "frozen"`, all workers keep the same random A, and train B.

    Returns:
        A task with x (n, length + 1), int64, and y (n, length); see `quorate.tasks.language.packing`. Its model returns
        how much each token surprises it; `perplexity` is e to the mean of that.

    Raises:
        RecipeError: if a setting is out of range.
        DataError: if there are no texts.
    """
    _require_sizes(length, layers, width, heads, dropout)
    if model == "gpt":
        if lora is not None:
            raise RecipeError("adapters are for pretrained models", 'model = "distilbert/distilgpt2", for example')
        tokens: Tokens = Bytes()
        build: Callable[[], nn.Module] = partial(Gpt, layers, width, heads, length, dropout)
    else:
        tokens, build = Pretrained(tokenizer(model)), partial(PretrainedModel, model, length, lora)
    try:
        documents, notes = read_documents(data, file, column, owner, separator)
    except MissingFile as error:  # of a federation's server, which needs none
        x, y, notes = torch.zeros(0, length + 1, dtype=torch.int64), torch.zeros(0, length), []
        train: Data = AbsentData(x, y, error)
        held_out = Data(x, y)
    else:
        tests, more = read_documents(data, test_file, column, owner, separator) if test_file else (None, [])
        train, held_out, how = _sequences(documents, tests, test, length, tokens, unit == "document")
        notes += [*more, *how]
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
        guess=partial(frequent, train, tokens.size),
        pretrained=model != "gpt",
    )


def frequent(train: Data, tokens: int, x: Tensor) -> Tensor:
    """Return how much each token surprises a model that only knows how often each occurs in the training's texts.

    Those that don't occur share as much probability as there are different ones that do: see Witten and Bell, "The
    zero-frequency problem", IEEE Transactions on Information Theory 37, 1991, method C.

    Args:
        tokens: number of different ones that the model knows.
        x: (n, length + 1), packed sequences.
    """
    known, following = opened(train.x)[0][:, 1:], opened(x)[0][:, 1:]
    counts = torch.bincount(known[train.y > 0], minlength=tokens).double()
    different, unseen = int((counts > 0).sum()), int((counts == 0).sum())
    counts[counts == 0] = max(1, different) / max(1, unseen)
    return (counts.sum().log() - counts.log())[following].float()


def loss(output: Tensor, y: Tensor) -> Tensor:
    """Return the mean surprise (n, length) at the tokens that are learnt."""
    return (output * y).sum() / len(y)


def perplexity(output: Tensor, y: Tensor) -> float:
    """Return e to the mean surprise: among so many equally likely tokens, one would be as unsure."""
    return math.exp(min(700.0, float((output.double() * y).sum() / y.sum())))


def _require_sizes(length: int, layers: int, width: int, heads: int, dropout: float) -> None:
    for name, value, usual in (
        ("length", length, 256),
        ("layers", layers, 4),
        ("width", width, 128),
        ("heads", heads, 4),
    ):
        if not 1 <= value <= 2**20:
            raise RecipeError(f"`{name}` is a whole number from 1 on; got {value}", f"{name} = {usual}")
    if width % heads:
        raise RecipeError(
            f"{heads} heads can't share a width of {width} equally", f"width = {heads * (width // heads + 1)}"
        )
    if not 0 <= dropout < 1:
        raise RecipeError(f"`dropout` is a number from 0 to below 1; got {dropout}", "dropout = 0.1")


def _sequences(
    documents: Sequence[Document],
    tests: Sequence[Document] | None,
    share: float,
    length: int,
    tokens: Tokens,
    alone: bool,
) -> tuple[Data, Data, list[str]]:
    """Return the sequences for training and for the test, and notes.

    Args:
        tests: the documents for the test; None: a share of the others.
        alone: whether each document for training has one sequence, and shares it with none.
    """
    own, notes = [_Cut(each.owner, _cut(each, tokens), each.origin) for each in documents], list[str]()
    if tests is not None:
        others = [_Cut(each.owner, _cut(each, tokens), each.origin) for each in tests]
    elif len(own) >= _FEW or any(len(each.pieces) > 1 for each in own):
        places = divided(len(own), share)
        own, others = ([own[place] for place in part] for part in places)
    else:
        notes.append(f"the test has the last {share:.0%} of each text, as there are few")
        pairs = [_divided(each, share) for each in own]
        own, others = [first for first, _ in pairs], [last for _, last in pairs]
    numbers = {owner: number for number, owner in enumerate(dict.fromkeys(each.owner for each in (*own, *others)))}
    held_out = _packed(others, numbers, length, tokens)
    train = _packed(own, numbers, length, tokens, alone)
    long = sum(sum(len(piece.tokens) for piece in each.pieces) > length + 1 for each in own)
    if long and alone:
        notes.append(f"of {long:,} texts, only the first {length} tokens are learnt")
    learnt = int((train.y > 0).sum())
    notes.append(f"{len(own):,} texts, of which {learnt:,} tokens are learnt in {len(train):,} sequences")
    return train, held_out, notes


class _Cut(NamedTuple):
    """A document, cut into tokens: one piece, or a chat's."""

    owner: int | str
    pieces: Sequence[Piece]
    origin: int | None


def _cut(document: Document, tokens: Tokens) -> Sequence[Piece]:
    if isinstance(document.content, str):
        return [Piece([*tokens.encode(document.content), tokens.end], True)]
    return tokens.chat(document.content)


def _divided(text: _Cut, share: float) -> tuple[_Cut, _Cut]:
    """Return the beginning of a text, and its end of a share of the tokens."""
    if not 0 < share < 1:
        raise RecipeError(f"`test` is a share of the texts between 0 and 1; got {share}", "test = 0.1")
    tokens = text.pieces[0].tokens
    at, learnt = len(tokens) - max(1, round(share * len(tokens))), text.pieces[0].learnt
    return text._replace(pieces=[Piece(tokens[:at], learnt)]), text._replace(pieces=[Piece(tokens[at - 1 :], learnt)])


def _packed(
    documents: Sequence[_Cut],
    owners: Mapping[int | str, int],
    length: int,
    tokens: Tokens,
    alone: bool = False,
) -> Data:
    """Return the sequences of documents, with the numbers of their owners: no sequence has texts of two.

    Args:
        alone: whether each document has one sequence. How much a token counts depends on no other document then, as
            differential privacy asks.

    Raises:
        DataError: if nothing is to be learnt.
    """
    of_owner = dict[int | str, list[_Cut]]()
    for document in documents:
        of_owner.setdefault(document.owner, []).append(document)
    pack = beginnings if alone else packed
    found = {owners[owner]: pack([each.pieces for each in own], length, tokens.end) for owner, own in of_owner.items()}
    key = torch.cat([torch.full((len(each.x),), owner) for owner, each in found.items()])
    if not len(key):
        raise DataError("there is too little text to train and to test", "add some; of chats, answers are learnt")
    learnt = torch.cat([each.y for each in found.values()]) > 0
    weight = 1 / length if alone else len(key) / int(learnt.sum())
    origins = join_origins([_find_origins(own, pack, length) for own in of_owner.values()])
    return Data(torch.cat([each.x for each in found.values()]), learnt * weight, key).set_origins(origins)


def _find_origins(
    documents: Sequence[_Cut], pack: Callable[[Sequence[Sequence[Piece]], int, int], Sequences], length: int
) -> Tensor | None:
    """Return the origin (n, length) of each token that is learnt in packed documents; None outside a site.

    Packing depends on the lengths of documents only, so it is repeated with each one's number in place of its tokens.
    """
    origins = [each.origin for each in documents if each.origin is not None]
    if len(origins) < len(documents):
        return None
    numbered = [
        [Piece([number] * len(piece.tokens), piece.learnt) for piece in each.pieces]
        for number, each in enumerate(documents)
    ]
    x, y = pack(numbered, length, 0)
    return torch.where(y > 0, torch.tensor(origins)[x[:, 1:].clamp(min=0)], NOBODY)
