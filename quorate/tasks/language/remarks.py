"""Counts what is assumed or left out while documents are read, so that one note can summarize many records."""

from __future__ import annotations

from collections import Counter

from quorate.core.terminal import escape_line


class Remarks:
    """Collects remarks, each with the number of documents it applies to and the location of the first one.

    Attributes:
        notes: the sentences that are not counted.
    """

    def __init__(self) -> None:
        self.notes = list[str]()
        self._counts, self._places = Counter[str](), dict[str, str]()

    def add(self, sentence: str, where: str = "", detail: str = "") -> None:
        """Count one more document to which a remark applies.

        Args:
            sentence: the remark, with `{}` as a placeholder for the count.
            where: the document's location.
            detail: further information, shown if this is the first such document.
        """
        self._counts[sentence] += 1
        if sentence not in self._places:
            self._places[sentence] = ": ".join(each for each in (where, detail[:200]) if each)

    def list_notes(self) -> list[str]:
        """Return all notes and remarks as text, with their counts and first locations filled in."""
        found = list(self.notes)
        for sentence, count in self._counts.items():
            place = self._places[sentence]
            first = f" ({'first: ' if count > 1 else ''}{place})" if place else ""
            found.append(escape_line(sentence.replace("{}", f"{count:,}", 1) + first))
        return found
