"""Stores the tokens of many documents in one array, and tokenizes each kind of document."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from quorate.core import limits
from quorate.core.errors import DataError
from quorate.tasks.language.chat_template import common_prefix_length
from quorate.tasks.language.documents import Document
from quorate.tasks.language.formats import Chat, Completion, Tokenized
from quorate.tasks.language.long_texts import WINDOW
from quorate.tasks.language.messages import ANSWERS, REASONING, ROLES, Message, UnsupportedChat
from quorate.tasks.language.remarks import Remarks
from quorate.tasks.language.tokens import Tokens
from quorate.tasks.people.origins import NOBODY
from quorate.tasks.readers.texts import decode_in_pieces

_CHECKED = 1 << 26  # tokens between two checks of the memory


class Spans(NamedTuple):
    """Documents, or parts of them, in a corpus; each field is (n,), int64.

    Args:
        starts: the positions of their first tokens.
        sizes: their lengths in tokens.
        owners: the indices of their owners.
        origins: see `Document`; `NOBODY` outside a site.
    """

    starts: np.ndarray
    sizes: np.ndarray
    owners: np.ndarray
    origins: np.ndarray

    def select(self, which: np.ndarray | slice) -> Spans:
        """Return the spans selected by an index array, a mask or a slice."""
        return Spans(*(each[which] for each in self))


class Corpus:
    """A compact token store, two or four bytes per token, with a run-length encoded loss mask.

    Args:
        size: the vocabulary size.
    """

    def __init__(self, size: int) -> None:
        """Create an empty token store; the vocabulary size `size` determines the bytes per token."""
        self._tokens, self._switches = array("H" if size <= 1 << 16 else "i"), array("q")
        self._documents, self._owners = array("q"), dict[int | str, int]()

    def add(self, parts: Iterable[Sequence[int] | np.ndarray], learnt: np.ndarray | None, document: Document) -> None:
        """Append a document.

        Args:
            parts: the document's tokens, in chunks.
            learnt: (n,), the loss mask: whether each token counts in the loss; None: all do.

        Raises:
            DataError: if the tokens don't fit into the machine's memory.
        """
        start = len(self._tokens)
        for part in parts:
            if (len(self._tokens) + len(part)) // _CHECKED > len(self._tokens) // _CHECKED:
                limits.require_memory("the tokens of the texts", 2 * self._tokens.itemsize * len(self._tokens))
            self._tokens.frombytes(np.asarray(part, dtype=self._tokens.typecode).tobytes())
        if learnt is not None:
            self._switches.extend((start + np.flatnonzero(np.diff(learnt, prepend=True, append=True))).tolist())
        owner = self._owners.setdefault(document.owner, len(self._owners))
        origin = NOBODY if document.origin is None else document.origin
        self._documents.extend((start, len(self._tokens) - start, owner, origin))

    @property
    def documents(self) -> Spans:
        """All documents, in their order."""
        return Spans(*np.array(self._documents, dtype=np.int64).reshape(-1, 4).T)

    @property
    def is_all_learnt(self) -> bool:
        """Whether no token is masked out of the loss, as with plain texts."""
        return not self._switches

    def count_learnt(self) -> int:
        """Return the number of tokens that count in the loss; a document's first token never does."""
        switches, starts = np.frombuffer(self._switches, dtype=np.int64), self.documents.starts
        return len(self._tokens) - int((switches[1::2] - switches[::2]).sum()) - int(self.take(starts).learnt.sum())

    def take(self, places: np.ndarray) -> Tokenized:
        """Return the tokens and their loss mask at the given positions (n,)."""
        tokens = np.frombuffer(self._tokens, dtype=self._tokens.typecode)[places].astype(np.int64)
        switches = np.frombuffer(self._switches, dtype=np.int64)
        return Tokenized(tokens, np.searchsorted(switches, places, side="right") % 2 == 0)


class Encoder:
    """Tokenizes documents into a corpus. Training and `quorate data` both use it.

    Args:
        length: number of predicted tokens in a sequence. A document with a prompt is truncated there, because a later
            part would be trained on without its prompt.
        remarks: collector that counts what is truncated or left out.
    """

    def __init__(self, tokens: Tokens, length: int, remarks: Remarks) -> None:
        """Set up the tokenization of documents with a tokenizer, a sequence length and a collector of remarks."""
        self._tokens, self._length, self._remarks = tokens, length, remarks

    def add_all(self, documents: Iterable[Document], corpus: Corpus) -> Iterator[Document]:
        """Tokenize documents into a corpus, and yield each document that was not left out.

        Raises:
            DataError: if a document has tokens that the model doesn't know, or all are left out.
        """
        is_empty = True
        for document in documents:
            content = document.content
            if isinstance(content, str | bytes):
                corpus.add(self._encode_text(content), None, document)
            elif (found := self._encode_with_prompt(document)) is not None:
                corpus.add([found.tokens], None if found.learnt[1:].all() else found.learnt, document)
            else:
                continue
            is_empty = False
            yield document
        if is_empty:
            raise DataError(
                "nothing is left to learn: all documents were left out", "; ".join(self._remarks.list_notes())
            )

    def _encode_text(self, text: str | bytes) -> Iterator[Sequence[int] | np.ndarray]:
        """Yield a text's tokens in chunks, followed by the end token unless the text already ends with it."""
        parts: Iterable[Sequence[int] | np.ndarray]
        if isinstance(text, bytes):
            parts = self._tokens.encode_long(decode_in_pieces(text))
        elif len(text) > WINDOW:
            parts = self._tokens.encode_long(text[start : start + WINDOW] for start in range(0, len(text), WINDOW))
        else:
            parts = [self._tokens.encode(text)]
        last = None
        for part in parts:
            last = part[-1] if len(part) else last
            yield part
        if last is None or int(last) != self._tokens.end:
            yield [self._tokens.end]

    def _encode_with_prompt(self, document: Document) -> Tokenized | None:
        """Return tokens and loss mask of a chat, a completion or a pre-tokenized record; None if it is left out."""
        content, where = document.content, document.where
        assert not isinstance(content, str | bytes)
        if isinstance(content, Tokenized):
            if not ((content.tokens >= 0) & (content.tokens < self._tokens.size)).all():
                raise DataError(
                    f"{where} has a token that is not among the model's {self._tokens.size:,}",
                    "set `model` in [task] to the one whose tokenizer has made these tokens",
                )
            if len(content.tokens) > 1 and content.learnt[1:].all():
                return content
            return self._truncate(content, "records", where)
        if isinstance(content, Completion):
            return self._truncate(self._encode_completion(content, where), "completions", where)
        chat = content if isinstance(content, Chat) else Chat(content)
        try:
            found, remarks = self._tokens.encode_chat(
                chat._replace(messages=self._select_answers(chat.messages, where))
            )
        except UnsupportedChat as error:
            self._remarks.add(f"left out {{}} chats: {error.problem}", where, error.hint or "")
            return None
        for remark in remarks:
            self._remarks.add(remark, where)
        return self._truncate(found, "chats", where)

    def _encode_completion(self, content: Completion, where: str) -> Tokenized:
        """Tokenize prompt and completion together, and mask the prefix shared with the prompt's own tokens.

        TRL does the same.
        """
        prompt = self._tokens.encode(content.prompt)
        tokens = np.concatenate([np.asarray(each, dtype=np.int64) for each in self._encode_text("".join(content))])
        start = common_prefix_length(prompt, tokens)
        if start < len(prompt):
            self._remarks.add(
                "in {} records, one token spans the end of the prompt and the start of the completion, and is learnt;"
                " to avoid this, move a blank from the end of the prompt to the completion",
                where,
            )
        return Tokenized(tokens, np.arange(len(tokens)) >= start)

    def _select_answers(self, messages: Sequence[Message], where: str) -> list[Message]:
        """Return the messages with only valid answers marked for the loss.

        An answer is valid if it follows a question and has content.
        """
        found, remarks, is_asked = list[Message](), list[str](), False
        for message in messages:
            is_asked = is_asked or message.role != ANSWERS
            if message.role == ANSWERS and message.learnt:
                if not is_asked:
                    remarks.append("{} chats begin with an answer, which is not learnt, as it has no question")
                elif message.content is None and not any(map(message.extra.get, ("tool_calls", *REASONING))):
                    remarks.append("{} chats have an answer whose content is null, which is not learnt")
                else:
                    found.append(message)
                    continue
            found.append(message._replace(learnt=False))
        for remark in dict.fromkeys(remarks):
            self._remarks.add(remark, where)
        if other := next((each.role for each in messages if each.role not in ROLES), None):
            self._remarks.add("{} chats have an unknown role, whose messages are not learnt", where, f"`{other}`")
        if not any(each.learnt for each in found):
            raise UnsupportedChat(f"they have no answer to learn, which is a message of `{ANSWERS}` after a question")
        return found

    def _truncate(self, document: Tokenized, kind: str, where: str) -> Tokenized | None:
        """Truncate a document to the sequence length; None if no token that counts in the loss remains."""
        places, most = np.flatnonzero(document.learnt[1:]) + 1, self._length
        if not len(places):
            self._remarks.add(f"left out {{}} {kind} in which no token is learnt", where)
            return None
        if places[-1] > most:
            what = "left out {{}} {} whose answer begins after" if places[0] > most else "cut {{}} {} after"
            self._remarks.add(f"{what.format(kind)} `length` = {most} tokens", where, f"it needs length = {places[-1]}")
        return None if places[0] > most else Tokenized(document.tokens[: most + 1], document.learnt[: most + 1])
