"""What a reader of a page types: its shell commands, and the files that it shows, in their order.

- A block ```sh holds commands. A block ```console holds commands after `$ `, and what they print.
- A block without a language, or ```text, after commands shows what the last one prints. If a line of it begins with
  `error:`, this command is expected to fail.
- Another block whose first line is only a comment with a file's name, such as `# recipe.toml`, is that file.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"
SHELL, PRINTED = ("sh", "bash", "shell"), ("", "text")
_FENCE = re.compile(r"^( *)(```+)([\w-]*).*$")
_FILE = re.compile(r"# ((?:[\w-]+/)*[\w-]+\.\w+)\s*")
_QUOTED = r"""'[^']*'|"(?:\\.|[^"\\])*\""""


@dataclass(frozen=True)
class Command:
    """What one types at a prompt.

    Args:
        line: of the page.
        printed: an example of its output; empty if the page shows none.
    """

    line: int
    text: str
    printed: str = ""

    @property
    def fails(self) -> bool:
        """Whether the page shows an error."""
        return re.search(r"^error: ", self.printed, re.MULTILINE) is not None


@dataclass(frozen=True)
class File:
    """A file that the page shows."""

    line: int
    name: str
    text: str


@dataclass(frozen=True)
class Block:
    """A fenced block; `line` is that of its first line of text, `after` the text between it and the block before."""

    line: int
    language: str
    text: str
    after: str


def list_written_pages() -> list[Path]:
    """Return the pages of the manual that no program generates."""
    return sorted(each for each in DOCS.rglob("*.md") if not {"reference", "benchmarks"} & set(each.parts[-3:-1]))


def read_paths() -> dict[str, list[str]]:
    """Return the pages of each path, by its folder: the numbered entries of the index."""
    paths: dict[str, list[str]] = {}
    for page in re.findall(r"^\d\. \[.*\]\((.*)\)$", (DOCS / "index.md").read_text(), re.MULTILINE):
        paths.setdefault(page.partition("/")[0], []).append(f"docs/{page}")
    return paths


def blocks(page: str) -> Iterator[Block]:
    """Yield the fenced blocks of a page; those in lists are indented."""
    lines, between = enumerate(page.splitlines(), 1), ""
    for number, line in lines:
        if not (fence := _FENCE.match(line)):
            between += line + "\n"
            continue
        indent, ticks, language = fence.groups()
        inside: list[str] = []
        for _, each in lines:
            if each.strip() == ticks:
                break
            inside.append(each.removeprefix(indent))
        yield Block(number + 1, language, "\n".join(inside) + "\n", between)
        between = ""


def session(page: str) -> list[Command | File]:
    """Return what a reader types and writes, in its order."""
    found: list[Command | File] = []
    typed = False  # whether the block before holds commands
    for block in blocks(page):
        if block.language in SHELL:
            found += commands(block.text, block.line)
        elif block.language == "console":
            found += _prompts(block)
        elif block.language in PRINTED:
            last = found[-1] if found else None
            if typed and isinstance(last, Command) and not re.search(r"^#+ ", block.after, re.MULTILINE):
                found[-1] = replace(last, printed=block.text)
        elif name := _FILE.fullmatch(block.text.split("\n")[0]):
            found.append(File(block.line, name[1], block.text))
        typed = block.language in SHELL
    return found


def _prompts(block: Block) -> Iterator[Command]:
    parts = re.split(r"^\$ ", block.text, flags=re.MULTILINE)
    line = block.line + parts[0].count("\n")
    for part in parts[1:]:
        typed = re.match(r"(?:.*\\\n)*.*\n?", part)
        assert typed is not None
        *first, last = commands(typed[0], line)
        yield from first
        yield replace(last, printed=part[typed.end() :])
        line += part.count("\n")


def commands(text: str, line: int = 1) -> Iterator[Command]:
    """Split a script into commands, as a shell reads them from a terminal; `a && b` are two."""
    whole = ""
    for number, each in enumerate(text.splitlines(keepends=True), line):
        if not whole:
            if not each.strip() or each.lstrip().startswith("#"):
                continue
            start = number
        whole += each
        if _is_complete(whole):
            yield from (Command(start, part) for part in _parts(whole))
            whole = ""
    if whole:
        raise ValueError(f"line {start}: the command has no end: {whole}")


def _is_complete(text: str) -> bool:
    if text.endswith("\\\n"):
        return False
    if not re.search(r"""['"`(]|<<|\b(?:do|then|case)\b|\{""", text):
        return True
    checked = subprocess.run(["bash", "-n"], input=text, capture_output=True, text=True, check=False)
    return checked.returncode == 0 and not checked.stderr  # a missing end of a here-document is a warning


def _parts(text: str) -> list[str]:
    """Return the commands of a line without its comment."""
    if "<<" in text or re.match(r"\s*(?:for|while|until|if|case)\b", text):
        return [text.strip()]
    text = re.sub(r"\\\n\s*", "", text)
    text = re.sub(rf"({_QUOTED})|(?:^|(?<=\s))#[^\n]*", lambda found: found[1] or "", text)
    parts = [""]
    for token in re.findall(rf"{_QUOTED}|\$\([^)]*\)|&&|.", text, re.DOTALL):
        if token in ("&&", ";"):
            parts.append("")
        else:
            parts[-1] += token
    return [part.strip() for part in parts if part.strip()]
