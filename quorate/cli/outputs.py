"""Checks the outputs of every command against its other arguments."""

from __future__ import annotations

from typing import Any

from typer.core import TyperCommand

from quorate.core.own_inputs import protect_inputs

_OUTPUTS = ("out", "table", "figure")
"""The names that commands give to their options for output paths."""


class GuardedCommand(TyperCommand):
    """A command that refuses to overwrite its inputs."""

    def invoke(self, ctx: Any) -> Any:
        """Run the command within `protect_inputs`, if it has an output."""
        arguments = dict(ctx.params)
        outputs = [arguments.pop(name) for name in _OUTPUTS if name in arguments]
        if not outputs:
            return super().invoke(ctx)
        data = arguments.pop("data", None)
        arguments.pop("form", None)  # `--format pretrained` names no folder
        with protect_inputs(arguments.values(), filter(None, outputs), data):
            return super().invoke(ctx)
