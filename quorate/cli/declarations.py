"""How commands declare themselves: `@Command(...)` above a function of `quorate/cli/` makes it a command.

Declarations are read from the source, because importing all commands takes seconds.
"""

from __future__ import annotations

import ast
import re
from functools import cache
from pathlib import Path
from typing import Any, Literal, get_args

Group = Literal["Try and run", "Plan", "Use the model", "Train with others", "Check privacy and security"]
GROUPS: tuple[Group, ...] = get_args(Group)
"""The command groups in the order of `quorate --help`: those that are needed first and most often come first."""


class Command:
    """A command of `quorate`, as the decorator of its function, or of the callback if its module has an `app`.

    Args:
        group: the command's group in `quorate --help`; None: only other commands start it, and the help leaves it out.
        place: the command's position within its group.
        line: the one-line help text, at most 66 characters.
        name: the name that is typed, if it is not the function's name.
        resumable: whether `quorate resume` continues its run after Ctrl-C.
        quiet: whether it ends with the process that started it, or prints its own hint on how to continue after Ctrl-C.
    """

    module = function = ""
    """The command's module below `quorate.cli`, and the name of its function."""

    def __init__(
        self,
        group: Group | None = None,
        place: int = 0,
        line: str = "",
        *,
        name: str = "",
        resumable: bool = False,
        quiet: bool = False,
    ) -> None:
        """Store the options of a decorator that declares a function as a `quorate` command."""
        self.group, self.place, self.line, self.name = group, place, line, name
        self.resumable, self.quiet = resumable, quiet

    def __call__[Function](self, function: Function) -> Function:
        """Return the function that is declared, unchanged."""
        return function


_DECLARATION = re.compile(r"^@Command(\(.*?\))\n(?:@[^\n]*\n)*def (\w+)", re.MULTILINE | re.DOTALL)


@cache
def declared_commands() -> dict[str, Command]:
    """Return all commands by name, in the order of `quorate --help`; none is imported."""
    found = list[Command]()
    for path in Path(__file__).parent.glob("*.py"):
        for arguments, function in _DECLARATION.findall(path.read_text(encoding="utf-8")):
            command = _parse_declaration(arguments)
            command.name, command.module, command.function = command.name or function, path.stem, function
            found.append(command)
    order: dict[str | None, int] = {group: place for place, group in enumerate(GROUPS)}
    found.sort(key=lambda each: (order.get(each.group, len(order)), each.place, each.name))
    return {each.name: each for each in found}


def _parse_declaration(arguments: str) -> Command:
    """Build a `Command` from the source text of its decorator's arguments, which must be literals."""
    call = ast.parse(f"Command{arguments}", mode="eval").body
    assert isinstance(call, ast.Call)
    named: dict[str, Any] = {str(each.arg): ast.literal_eval(each.value) for each in call.keywords}
    return Command(*map(ast.literal_eval, call.args), **named)
