"""The command `quorate`."""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from quorate.cli.commands import main as main


def __getattr__(name: str) -> Any:
    """Import `main` lazily, when it is first accessed."""
    if name == "main":
        from quorate.cli.commands import main

        return main
    raise AttributeError(f"module `quorate.cli` has no attribute `{name}`")
