"""Classify your own texts: a column of a table, or text files in a folder for each class.

The default model adds up vectors of words and pairs of words. It is fast, works in all languages that separate words,
and is hard to beat with few texts. Source: Joulin, Grave, Bojanowski and Mikolov, "Bag of tricks for efficient text
classification", EACL 2017.
"""

from __future__ import annotations

import io
import os
import re
import unicodedata
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from quorate.core.errors import DataError, MissingFile, RecipeError
from quorate.core.registry import ADDED
from quorate.tasks import Data, Task, TaskProperties
from quorate.tasks.columns import ByName, measures
from quorate.tasks.columns.earlier_runs import began_before_0_6, began_before_0_10
from quorate.tasks.columns.encoding import Feature, build_classes, encode_labels, list_assumptions
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.tables import _describe_reading, read_rows
from quorate.tasks.columns.trained import TrainedColumns
from quorate.tasks.common.signature import get_fitted
from quorate.tasks.data.absent import AbsentData, require_wanted
from quorate.tasks.data.held_out import split_indices
from quorate.tasks.data.labelled_files import extract_texts_and_labels, list_class_folders, list_unlabelled
from quorate.tasks.data.new_rows import NewRows, find_key_column
from quorate.tasks.data.preprocessing import Preprocessing
from quorate.tasks.data.samples import subset
from quorate.tasks.data.stored import make_placeholders
from quorate.tasks.data.token_rows import RaggedTokens, TokenRows
from quorate.tasks.data_gate.column_rules import SITE
from quorate.tasks.models import own_model
from quorate.tasks.readers import open_file
from quorate.tasks.readers.texts import convert_to_utf8, detect_8_bit_encoding, detect_encoding

_ROWS = 1 << 15  # of the table of vectors, which words share by their hashes
_MARKS = "".join(letter for letter in map(chr, range(0x300, 0x10000)) if unicodedata.category(letter)[0] == "M")
"""Accents and vowels that follow a letter, as in Hindi; `\\w` lacks them."""
_WORD = re.compile(rf"[\w{_MARKS}]+|[^\w\s]")
_LONGEST = 1 << 24  # bytes of a file
_TOKENIZED = 256  # texts in one call of a tokenizer

_Tokenize = Callable[[Sequence[str]], Iterator[list[int]]]


@TaskProperties(sample="one text", untrained_model="words", model_settings={"width": "words"})
def text(
    *,
    recipe_folder: Path,
    data: Path | None = None,
    file: str | Sequence[str] = (),
    column: str = "text",
    target: str = "label",
    folder: str = "",
    test_file: str | Sequence[str] = (),
    test: float = 0.2,
    length: int = 256,
    model: str = "words",
    width: int = 32,
    classes: Annotated[Sequence[str], ADDED] = (),
    features: Sequence[Mapping[str, Any]] = (),
) -> Task:
    """Classify texts.

    Args:
        recipe_folder: the folder in which a model of your own is looked up.
        file: a table with a text in each row, below the data folder; (): the texts are files.
        column: the table's column with the texts.
        target: the table's column with the classes.
        folder: a folder with a subfolder of `.txt` files for each class, used if there is no table.
        test_file: a table with the test texts; (): a fraction of the texts is held out.
        test: the fraction of the texts that is held out for testing, if there is no `test_file`.
        length: maximum number of tokens of a text; longer texts are truncated.
        model: "words"; a pretrained one of `transformers`, such as "distilbert/distilbert-base-uncased"; or your own
            function: "net.py:Net" is called with the number of different tokens, and that of classes.
            Your own model gets all texts padded to the longest one; the others pad each batch.
        width: the embedding size of the model "words".
        classes: the names of all classes; (): the classes found in the data. With this list, a site of a federation may
            lack some classes, and the server needs no data.
        features: the classes as a run stores them; (): they follow from `classes`, or from the data.

    Returns:
        A task with x (n, tokens), int64, filled up by 0 or the padding of the pretrained model, and y (n,), int64.
        A batch is padded to its own longest text; for a model of your own, to the longest of all.

    Raises:
        RecipeError: if a setting is out of range.
        DataError: if there are no texts, or too many for memory.
    """
    if not 1 <= length <= 2**16:
        raise RecipeError(f"`length` is a number of tokens from 1 to {2**16}; got {length}", "length = 256")
    tokens: _Tokenize = _hash_texts
    padding = 0
    if model != "words" and ":" not in model:
        tokens, padding = _pretrained_tokens(model, length)
    known = next(map(Feature.model_validate, features), None)
    known = known or (build_classes(target if file else "folder", classes) if classes else None)
    ignores_padding = ":" not in model
    fitted = get_fitted()
    try:
        require_wanted()
        given = _read_table_texts(data, file, column, target, known) if file else _read_folder_texts(data, folder)
    except MissingFile as error:  # a server knows the classes from the recipe, and a trained model from its run
        if known is None:
            hint = 'the server of a federation needs no data with classes = ["...", "..."] in [task]'
            raise MissingFile(error.problem, "; ".join(filter(None, (error.hint, hint)))) from error
        answer, notes = known, list[str]()
        x, y = torch.zeros(0, length, dtype=torch.int64), torch.zeros(0, dtype=torch.int64)
        train, held_out = make_placeholders() or (AbsentData(x, y, error), Data(x, y))
        longest = train.x.shape[1]
    else:
        answer, y, places = encode_labels(given.labels, known)
        texts = _tokenize(given, places, tokens, padding, length)
        longest = texts.longest
        if test_file:
            others = _read_table_texts(data, test_file, column, target, answer)
            _, y_test, test_places = encode_labels(others.labels, answer)
            test_texts = _tokenize(others, test_places, tokens, padding, length if ignores_padding else longest)
            longest = max(longest, test_texts.longest)
            train = TokenRows(texts, y, longest).set_origins(given.labels.origins, places)
            held_out = TokenRows(test_texts, y_test, longest).set_origins(others.labels.origins, test_places)
        else:
            whole = TokenRows(texts, y, longest).set_origins(given.labels.origins, places)
            train, held_out = (subset(whole, part) for part in split_indices(len(whole), test))
        if not ignores_padding or began_before_0_6():  # padding changes the last bits of any model's gradients
            train, held_out = (Data(each.x, each.y).set_origins(each.origins) for each in (train, held_out))
        notes = [*given.notes, *list_assumptions(ByName({answer.name: given.labels}), [answer])]
        notes.append(f"{len(texts):,} texts of {len(answer.categories)} classes, up to {longest} tokens each")
        if file and not fitted:
            fitted = {"columns": _describe_reading(data, file, SITE, ()).to_json()}
    if not ignores_padding:
        length = longest
    trained = TrainedColumns.model_validate(fitted.get("columns", {}))
    return Task(
        model=partial(_build_model, model, len(answer.categories), width, recipe_folder, padding),
        loss=functional.cross_entropy,
        train=train,
        test=held_out,
        metrics=measures.classification_metrics(answer.categories),
        settled={"features": [answer.model_dump(mode="json", exclude_defaults=True)], "length": length},
        notes=notes,
        read_rows=_TextReader(data, file, column, trained, answer, model, tokens, padding, length),
        _fitted=lambda: fitted,
    )


@dataclass(frozen=True)
class _TextReader(Preprocessing):
    """Reads and tokenizes new texts: a table's column, a `.txt` file, or a folder of them.

    Args:
        length: The number of tokens at which texts are truncated.
    """

    data: Path | None
    file: str | Sequence[str]
    column: str
    trained: TrainedColumns
    answer: Feature
    model: str
    tokens: _Tokenize
    padding: int
    length: int
    input_name = "input_ids"

    def __call__(self, path: Path) -> NewRows:
        if path.is_dir() or (path.suffix == ".txt" and not self.file and not self._has_header(path)):
            root, names = list_unlabelled(path, (".txt",))
            if not names:
                raise DataError(f"`{path}` holds no .txt files", f"give a table with the column `{self.column}`")
            keys = [os.fsencode(each).decode(errors="replace") for each in names]
            return self._encode([_read_text_file(root / each) for each in names], "file", keys, [])
        where: dict[str, Any] = {"new_for": self.data, "trained_on": self.file, "_trained": self.trained}
        rows = read_rows(path.parent, path.name, needed={self.column: "text"}, **where)
        key, keys = find_key_column(rows.columns, [self.column, self.answer.name])
        return self._encode(rows.columns[self.column].values.to_list(), key, keys, rows.notes)

    def _has_header(self, path: Path) -> bool:
        first = _read_text_file(path).partition("\n")[0]
        return self.column.lower() in re.split(r'\s*[,;\t|"]\s*', first.strip().lower())

    def _encode(self, texts: Sequence[str | None], key: str, keys: Sequence[str], notes: list[str]) -> NewRows:
        found = list(self.tokens([each or "" for each in texts]))
        of_all = f"of {len(texts):,} rows"
        if None in texts:
            notes.append(f"`{self.column}` is missing in {texts.count(None):,} {of_all}, whose classes are guesses")
        truncated = sum(len(each) > self.length or isinstance(each, _Truncated) for each in found)
        if truncated:
            notes.append(f"the texts of {truncated:,} {of_all} are truncated, since the model takes no more tokens")
        width = self.length if self.get_padding() is None else 1
        x = RaggedTokens.join((each[: self.length] for each in found), self.padding).pad(width)
        return self.describe_outputs(NewRows(x, None, key, keys, notes=notes))

    def describe_inputs(self) -> list[str]:
        how = "of the base model's tokenizer"
        if self.tokens is _hash_texts:
            how = (
                "of the words and punctuation marks in lower case (NFC), followed by their pairs with a space between;"
                f" a token is 1 + the CRC-32 of its UTF-8 modulo {_ROWS - 1}"
            )
        return [f"A text as up to {self.length} tokens {how}. The token {self.padding} pads."]

    def describe_outputs(self, rows: NewRows) -> NewRows:
        return rows._replace(classes=self.answer.categories, logits=True)

    def get_text_column(self) -> str:
        return self.column

    def get_padding(self) -> int | None:
        return None if ":" in self.model else self.padding

    def save_pretrained(self, folder: Path) -> list[str]:
        from quorate.tasks.models.pretrained import load_tokenizer

        tokenizer = load_tokenizer(self.model)
        tokenizer.model_max_length = min(self.length, tokenizer.model_max_length)
        tokenizer.save_pretrained(folder)
        return [f"give the pipeline truncation=True, so that it cuts texts at {tokenizer.model_max_length} tokens, too"]


class _Truncated(list[int]):
    """The tokens of a text that a tokenizer has shortened."""


class _Texts(NamedTuple):
    """Texts with their class names, and notes on what was assumed or left out."""

    texts: Sequence[str | None]
    labels: Column
    notes: Sequence[str]


def _read_table_texts(
    data: Path | None, file: str | Sequence[str], column: str, target: str, known: Feature | None
) -> _Texts:
    """Read labelled texts from two columns of a table."""
    rows = read_rows(data, file, texts=[column])
    if known is not None:
        rows.columns[rows.columns.resolve_name(target)] = rows.columns[target].with_categories(known.categories)
    return _Texts(*extract_texts_and_labels(rows, column, target))


def _read_folder_texts(data: Path | None, folder: str) -> _Texts:
    """Read labelled texts from `.txt` files in a folder per class."""
    files = list_class_folders(data, folder, (".txt",))
    return _Texts([_read_text_file(path) for path in files.paths], files.labels, files.notes)


def _read_text_file(path: Path) -> str:
    with open_file(path) as file:
        raw = file.read(_LONGEST)
    detect = detect_8_bit_encoding if began_before_0_10() else detect_encoding
    return convert_to_utf8(raw, detect(io.BytesIO(raw))).content.decode()


def hash_words(text: str) -> list[int]:
    """Return hashed token ids, from 1 on, for a text's words and word pairs; ids may collide."""
    found = _WORD.findall(unicodedata.normalize("NFC", text.lower()))  # macOS writes accents as letters of their own
    pairs = (" ".join(pair) for pair in pairwise(found))
    return [1 + zlib.crc32(each.encode()) % (_ROWS - 1) for each in (*found, *pairs)]


def _hash_texts(texts: Sequence[str]) -> Iterator[list[int]]:
    return map(hash_words, texts)


def _pretrained_tokens(model: str, length: int) -> tuple[_Tokenize, int]:
    """Return a pretrained model's tokenizing function, which truncates to `length`, and its padding token."""
    from quorate.tasks.models.pretrained import load_tokenizer

    made = load_tokenizer(model)
    if made.pad_token_id is None:
        raise RecipeError(
            f"`{model}` has no padding token, so it can't classify texts", "name an encoder, such as BERT"
        )
    most = min(length, made.model_max_length)

    def tokenize(texts: Sequence[str]) -> Iterator[list[int]]:
        for first in range(0, len(texts), _TOKENIZED):
            part = list(texts[first : first + _TOKENIZED])
            encoded = made(part, truncation=True, max_length=most + 1)["input_ids"]
            for text, found in zip(part, encoded, strict=True):
                if len(found) > most:
                    yield _Truncated(made(text, truncation=True, max_length=most)["input_ids"])
                else:
                    yield found

    return tokenize, int(made.pad_token_id)


def _tokenize(given: _Texts, places: Tensor, tokens: _Tokenize, padding: int, length: int) -> RaggedTokens:
    """Tokenize the texts at `places`, and truncate them to `length`.

    Raises:
        DataError: if there are none, or they take too much memory.
    """
    if not len(places):
        raise DataError("no row has both a text and a class", "name other columns as `column` and `target`")
    texts = [given.texts[place] or "" for place in places.tolist()]
    return RaggedTokens.join((each[:length] for each in tokens(texts)), padding)


class Words(nn.Module):
    """The mean of the vectors of a text's tokens, followed by a linear layer; (n, tokens) -> (n, classes)."""

    _ignored_padding = 0

    def __init__(self, rows: int, width: int, classes: int) -> None:
        """Build a bag-of-words classifier: an embedding table (rows, width) and a linear output layer."""
        super().__init__()
        self.vectors, self.classes = nn.Embedding(rows, width), nn.Linear(width, classes)
        nn.init.normal_(self.vectors.weight, std=0.1)

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits of texts, ignoring the padding token 0."""
        counted = (x != 0).unsqueeze(-1).float()
        return self.classes((self.vectors(x) * counted).sum(dim=1) / counted.sum(dim=1).clamp(min=1))  # type: ignore[no-any-return]


def _build_model(model: str, classes: int, width: int, folder: Path, padding: int) -> nn.Module:
    """Return a new model, (n, tokens) -> (n, classes)."""
    if ":" in model:
        return own_model(model, folder, _ROWS, classes)
    if model != "words":
        from quorate.tasks.models.pretrained import load_classifier

        return load_classifier(model, "AutoModelForSequenceClassification", classes, padding)
    return Words(_ROWS, width, classes)
