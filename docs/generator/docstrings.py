"""Docstrings as this project writes them: a summary, paragraphs, and sections with an entry for each name.

Besides the usual sections, `Keys:` describes the keys of a JSON object or of a recipe's table, `Files:` a folder.
"""

from __future__ import annotations

import inspect
import re
from dataclasses import dataclass
from typing import Any

_HEADER = re.compile(r"(Args|Returns|Yields|Raises|Keys|Files|Example):")
_ENTRY = re.compile(r"([^\s:][^:]*): (.*)")


@dataclass(frozen=True)
class Docstring:
    """A docstring in parts.

    Args:
        summary: the first paragraph, as one line.
        paragraphs: the others, with their line breaks.
        sections: the text of each section, without its indentation.
    """

    summary: str
    paragraphs: tuple[str, ...]
    sections: dict[str, str]

    def entries(self, section: str, *, apart: bool = True) -> dict[str, str]:
        """Return the entries of a section.

        Args:
            apart: an entry for `a, b` becomes one for each of them.
        """
        found, last = dict[str, str](), list[str]()
        for line in self.sections.get(section, "").splitlines():
            entry = _ENTRY.fullmatch(line)
            if entry and not line.startswith(" "):
                last = entry[1].split(", ") if apart else [entry[1]]
                found |= dict.fromkeys(last, entry[2])
            else:
                found |= {name: f"{found[name]} {line.strip()}".rstrip() for name in last}
        return found


def parse(text: str | None) -> Docstring:
    """Return a docstring in parts."""
    plain, sections, current = list[str](), dict[str, list[str]](), ""
    for line in inspect.cleandoc(text or "").splitlines():
        if header := _HEADER.fullmatch(line):
            current = header[1]
            sections[current] = []
        elif current and (not line or line.startswith("    ")):
            sections[current].append(line[4:])
        else:
            current = ""
            plain.append(line)
    first, *others = re.split(r"\n\n+", "\n".join(plain).strip())
    joined = {name: "\n".join(lines).strip("\n") for name, lines in sections.items()}
    return Docstring(" ".join(first.split()), tuple(each for each in others if each), joined)


def of(part: Any) -> Docstring:
    """Return the docstring of an object itself, not one that it inherits."""
    return parse(vars(part).get("__doc__") if inspect.isclass(part) else part.__doc__)


def arguments(part: Any) -> dict[str, str]:
    """Return the line on each argument or field of a function or class, with those of a class's bases."""
    found = dict[str, str]()
    for each in reversed(part.__mro__) if inspect.isclass(part) else [part]:
        found |= of(each).entries("Args") if each.__module__.startswith("quorate") else {}
    return found
