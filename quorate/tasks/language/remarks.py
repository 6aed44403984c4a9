"""Counts what is assumed or left out while documents are read, so that one note speaks for many records."""

from __future__ import annotations

from collections import Counter

from quorate.core.terminal import escape_line


class Remarks:
    """Sentences with the number of documents to which each applies, and the place of the first.

    Attributes:
        notes: the sentences that are not counted.
    """

    def __init__(self) -> None:
        self.notes = list[str]()
        self._counts, self._places = Counter[str](), dict[str, str]()

    def add(self, sentence: str, where: str = "", detail: str = "") -> None:
        """Count a document.

        Args:
            sentence: a text in which `{}` stands for the count.
            where: the place of the document.
            detail: what is said of this document if it is the first.
        """
        self._counts[sentence] += 1
        if sentence not in self._places:
            self._places[sentence] = ": ".join(each for each in (where, detail[:200]) if each)

    def list_notes(self) -> list[str]:
        """Return all sentences."""
        found = list(self.notes)
        for sentence, count in self._counts.items():
            place = self._places[sentence]
            first = f" ({'first: ' if count > 1 else ''}{place})" if place else ""
            found.append(escape_line(sentence.replace("{}", f"{count:,}", 1) + first))
        return found
