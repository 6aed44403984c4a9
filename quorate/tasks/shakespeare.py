"""Next-character prediction on Shakespeare's plays with a small recurrent network; each speaker can be a worker.

Source of the task: McMahan, Moore, Ramage, Hampson and Aguera y Arcas, "Communication-efficient learning of deep
networks from decentralized data", AISTATS 2017, section 3; of the unit: Cho et al., "Learning phrase representations
using RNN encoder-decoder for statistical machine translation", EMNLP 2014. Accuracies are not comparable with theirs:
text, partition and network differ.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from quorate.core.errors import DataError, RecipeError
from quorate.tasks import Data, Task, TaskProperties, accuracy
from quorate.tasks.common.signature import ENCODING, get_fitted
from quorate.tasks.data.stored import make_placeholders
from quorate.tasks.data_gate import get_gate
from quorate.tasks.readers import LIMIT, find
from quorate.tasks.readers.plays import read_turns

TEST_SHARE = 0.1  # share of each speaker's sequences, the last ones


class NextCharacter(nn.Module):
    """Logits of the next character at each position, (n, length) -> (n, characters, length)."""

    def __init__(self, characters: int, embedding: int, hidden: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(characters, embedding)
        self.recurrent = nn.GRU(embedding, hidden, batch_first=True)
        self.scores = nn.Linear(hidden, characters)

    def forward(self, x: Tensor) -> Tensor:
        """Return next-character logits (n, characters, length) for character indices (n, length)."""
        states, _ = self.recurrent(self.embedding(x))
        scores: Tensor = self.scores(states)
        return scores.transpose(-1, -2)


@TaskProperties(sample="one window of a speaker's text, not a speaker", has_sequences=True)
def shakespeare(
    *,
    data: Path | None = None,
    file: str = "shakespeare/tiny_shakespeare.txt",
    length: int = 64,
    embedding: int = 32,
    hidden: int = 96,
    speakers: int | None = None,
) -> Task:
    """Predict the next character in the lines of a speaker; all turns of a speaker are joined, without names.

    Args:
        data: the data folder.
        file: path of the play's text, relative to the data folder: turns, separated by empty lines, each a line `NAME:`
            followed by the text.
        length: characters per sequence; a shorter rest is omitted, and so are speakers with too little text.
        embedding: length of a character's vector.
        hidden: units of the recurrent layer.
        speakers: the number of speakers to keep, those with the most text (ties go to the earlier one); None: all. With
            as many clients as speakers, each client is one speaker with training and test text.
        many
            clients, each client is one speaker with training and test text.

    Returns:
        A task with x (n, length), int64, characters numbered from 0 in the order of Unicode; y (n, length), the same
        shifted by one; the speaker is the key, numbered from 0 in the order of first turns. `accuracy` is the share of
        correctly predicted characters; the last tenth of each speaker's sequences, rounded, is the test set.

    Raises:
        RecipeError: if a number is out of range.
        DataError: if the file is missing or invalid, or has no speaker with enough text.
    """
    for name, value, usual in (("length", length, 64), ("embedding", embedding, 32), ("hidden", hidden, 96)):
        if not 1 <= value <= 2**16:
            raise RecipeError(f"`{name}` is a whole number from 1 to {2**16}; got {value}", f"{name} = {usual}")
    text = load_sequences(data, file, length, speakers)
    return Task(
        model=lambda: NextCharacter(len(text.alphabet), embedding, hidden),
        loss=functional.cross_entropy,
        train=text.train,
        test=text.test,
        metrics={"accuracy": accuracy},
        _fitted=lambda: {ENCODING: {"characters": "".join(text.alphabet)}},
    )


class Sequences(NamedTuple):
    """Training and test sequences of character indices, with the alphabet that they index; see `shakespeare`."""

    alphabet: Sequence[str]
    train: Data
    test: Data


def load_sequences(data: Path | None, file: str, length: int, speakers: int | None = None) -> Sequences:
    """Read the speakers' texts, and cut them into training and test sequences; see `shakespeare` for the arguments."""
    placeholders = make_placeholders()
    if placeholders is not None:
        return Sequences(get_fitted()[ENCODING]["characters"], *placeholders)
    path = find(data, file)
    texts = _keep_top_speakers(read_turns(path), speakers)
    alphabet = sorted(set().union(*texts.values()))
    if sum(map(len, texts.values())) * 16 > LIMIT:
        raise DataError(f"`{path}` holds sequences of more than {LIMIT} bytes", "split the file")
    number = {character: i for i, character in enumerate(alphabet)}
    x, y, key, test = [], [], [], []
    for speaker, text in enumerate(texts.values()):
        n = max(0, len(text) - 1) // length
        stream = torch.tensor([number[character] for character in text[: n * length + 1]], dtype=torch.int64)
        x.append(stream[: n * length].view(n, length))
        y.append(stream[1:].view(n, length))
        key.append(torch.full((n,), speaker))
        test.append(torch.arange(n) >= n - round(TEST_SHARE * n))
    data_of_all, is_test = Data(torch.cat(x), torch.cat(y), torch.cat(key)), torch.cat(test)
    if (gate := get_gate()) is not None:  # the text of a speaker is one document
        data_of_all.set_origins(gate.number_rows(path, torch.cat(key)))
    if not is_test.any():
        raise DataError(
            f"`{path}` has no speaker with enough text for training and test sequences of {length} characters",
            "use a smaller `length`",
        )
    return Sequences(alphabet, _subset(data_of_all, ~is_test), _subset(data_of_all, is_test))


def _keep_top_speakers(texts: dict[str, str], speakers: int | None) -> dict[str, str]:
    """Return the texts of the speakers with the most text, in the order of first turns.

    Raises:
        RecipeError: if there are fewer speakers, or the number is less than 1.
    """
    if speakers is None:
        return texts
    if not 1 <= speakers <= len(texts):
        raise RecipeError(
            f"`speakers` is a number of speakers from 1 to {len(texts)}; got {speakers}",
            f"speakers = {min(64, len(texts))}, or leave it out",
        )
    kept = set(sorted(texts, key=lambda name: -len(texts[name]))[:speakers])
    return {name: text for name, text in texts.items() if name in kept}


def _subset(data: Data, chosen: Tensor) -> Data:
    """Return the chosen samples together with their partition keys and origins."""
    assert data.key is not None
    return Data(data.x[chosen], data.y[chosen], data.key[chosen]).set_origins(data.origins, chosen)
