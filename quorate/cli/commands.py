"""The command `quorate`: it imports the command that was typed, and turns errors into messages.

The recipe says what a run computes; options say where it runs. Exit status 0: done; 1: a mistake that the message
explains; 2: wrong usage of the command; 3: a run of loops has ended long before its `steps`; 130: interrupted.
"""

from __future__ import annotations

import errno
import io
import os
import signal
import sys
import threading
import warnings
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

import quorate
from quorate.cli.declarations import GROUPS, declared_commands
from quorate.cli.elapsed_time import time_command
from quorate.core import torchrun
from quorate.core.errors import QuorateError, QuorateWarning, format_error, suggestion
from quorate.core.extras import EXTRAS, package_install_command
from quorate.core.memory import collecting_less_garbage, keep_freed_memory
from quorate.core.terminal import escape_controls, escape_line, escape_paragraph

if TYPE_CHECKING:
    import typer

    app: typer.Typer

_INTERRUPTED = 130  # the exit status that shells give to Ctrl-C
_COMPUTING = "client_0"  # the thread in which `quorate.engines.grpc.client` trains
_IDLE_SECONDS = 1.0  # in which it ends if it does not train
_COMPLETE = "_QUORATE_COMPLETE"  # by which the scripts of typer ask for completions
_SHELLS = ("bash", "zsh", "fish")
_ABOUT = "Train one PyTorch model on machines that are slow, drop out or can't be trusted."


def overview() -> str:
    """Return what `quorate --help` prints; no command is imported for it."""
    lines = [
        _ABOUT,
        "Start with a simulated run of eight workers:  quorate run first_run",
        "",
        "usage: quorate COMMAND ...",
    ]
    commands = declared_commands()
    for group in GROUPS:
        lines += ["", f"{group}:"]
        lines += [f"  {name:11} {each.line}" for name, each in commands.items() if each.group == group]
    lines += ["", "quorate COMMAND --help   explains a command", "quorate --version        prints the version"]
    lines += ["quorate --install-completion   sets up Tab completion in bash, zsh or fish"]
    return "\n".join(lines)


def application(*names: str, completion: bool = False) -> typer.Typer:
    """Build the typer application with the named commands, or with all commands.

    Args:
        completion: whether it has typer's options for shell completion, and answers a shell's requests.
    """
    import typer

    from quorate.cli.help import use_help_layout

    made = typer.Typer(name="quorate", add_completion=completion, pretty_exceptions_enable=False, help=_ABOUT)
    made.callback()(lambda: None)  # so that a single command keeps its name
    commands = declared_commands()
    for name in names or commands:
        command = commands[name]
        module = import_module(f"quorate.cli.{command.module}")
        if hasattr(module, "app"):
            made.add_typer(module.app, name=name, short_help=command.line, rich_help_panel=command.group)
        else:
            function, hidden = getattr(module, command.function), command.group is None
            made.command(name, short_help=command.line, rich_help_panel=command.group, hidden=hidden)(function)
    use_help_layout(made)
    return made


def main() -> None:
    """Run one command; modules in the working directory can be named in recipes."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and not stream.encoding.lower().startswith("utf"):
            stream.reconfigure(errors="replace")  # a terminal may know fewer characters than texts have
    sys.argv[1:] = [_expand_home_in_option(word) for word in sys.argv[1:]]
    try:
        try:
            _dispatch(sys.argv[1:])
        finally:
            if sys.stdout is not None:  # a shell can close it
                sys.stdout.flush()
    except OSError as error:  # of standard output; files have names
        if error.filename is not None or error.errno not in (errno.ENOSPC, errno.EPIPE):
            raise
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # Python flushes it at its end
        if error.errno == errno.ENOSPC:
            sys.exit(f"error: the output can't be written: {error.strerror}")
        sys.exit(141)  # the reader, such as `head`, has closed the pipe; this is the shell's status for SIGPIPE


def _expand_home_in_option(word: str) -> str:
    """Expand `~` in `--out=~/run`, which shells leave as it is."""
    option, equals, value = word.partition("=")
    return f"{option}={os.path.expanduser(value)}" if option.startswith("--") and equals else word


def _complete(words: list[str]) -> None:
    """Answer a shell's request for completions, or print or install its script; only a typed command is imported."""
    import typer

    if words[:1] == ["--show-completion"] and words[1:]:  # typer's option only detects the shell
        if words[1] not in _SHELLS:
            sys.exit(f"error: unknown shell `{escape_line(words[1])}`\nhint: {suggestion(words[1], _SHELLS)}")
        os.environ[_COMPLETE] = f"source_{words[1]}"
    line = (os.environ.get("COMP_WORDS") or os.environ.get("_TYPER_COMPLETE_ARGS", "")).split()
    names = [name for name in line[1:2] if name in declared_commands()]
    made = application(*names, completion=True) if names else typer.Typer(name="quorate")
    for name, command in declared_commands().items():
        if name not in names and command.group is not None:
            made.command(name, short_help=command.line)(lambda: None)
    made(words, prog_name="quorate")


def _dispatch(words: list[str]) -> None:
    """Handle completion, --help and --version, or run the named command; then exit with its status."""
    if os.environ.get(_COMPLETE) or words[:1] in (["--install-completion"], ["--show-completion"]):
        _complete(words)
    if not words or words[0] in ("--help", "-h"):
        print(overview())
        sys.exit(0 if words else 2)
    if words[0] == "--version":
        print(f"quorate {quorate.__version__}")
        sys.exit(0)
    if words[0] not in declared_commands():
        known = [name for name, each in declared_commands().items() if each.group is not None]
        print(f"error: unknown command `{escape_line(words[0])}`\nhint: {suggestion(words[0], known)}", file=sys.stderr)
        sys.exit(2)
    with time_command():
        status = _run_command(words[0])
        if words[:2] == ["federation", "join"]:
            _abandon_computation(status)
        sys.exit(status)


def _abandon_computation(status: int) -> None:
    """End at once if a client still computes an update that nobody needs: Python would wait for its thread."""
    computing = [thread for thread in threading.enumerate() if thread.name == _COMPUTING]
    for thread in computing:
        thread.join(_IDLE_SECONDS)
    if any(thread.is_alive() for thread in computing):
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)


def _has_no_run(name: str, further: list[str]) -> bool:
    """Return whether a command leaves no run on this machine that could be resumed."""
    if name not in ("federation", "volunteer"):
        return False
    if further[:1] != ["serve"]:
        return further[:1] != ["member"]
    values = [word for before, word in pairwise(further) if not before.startswith("-") or "=" in before]
    return any(Path(each).is_dir() for each in values if not each.startswith("-"))  # a queue


def _interrupt(*_: object) -> None:
    """Raise KeyboardInterrupt; a signal handler that ends a command as Ctrl-C does."""
    raise KeyboardInterrupt


_with_place = warnings.formatwarning


def _format_warning(message: Warning | str, category: type[Warning], *place: Any, **more: Any) -> str:
    """Format a warning; Quorate's own warnings are shown without their source location."""
    if category is QuorateWarning:
        return f"warning: {escape_paragraph(str(message))}\n"
    return escape_controls(_with_place(message, category, *place, **more))


def _run_command(name: str) -> int:
    """Run one command, print its errors as messages, and return the exit status."""
    import typer

    from quorate.cli.options import err_console

    wrong_usage: Any = next(each for each in typer.BadParameter.__mro__ if each.__base__ is Exception)  # or click's
    command = declared_commands()[name]
    if not command.quiet:
        signal.signal(signal.SIGTERM, _interrupt)  # as `docker stop` and batch systems send it
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # which `nohup` sets
            signal.signal(signal.SIGHUP, _interrupt)  # the terminal was closed, or a connection of ssh lost
    warnings.formatwarning = _format_warning
    keep_freed_memory()
    if os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    try:
        with collecting_less_garbage():  # it imports PyTorch
            run_command = application(name)
        status = run_command(standalone_mode=False)  # typer returns a command's status; 130 for Ctrl-C
    except QuorateError as error:
        err_console.print(format_error(error))
        return 1
    except ModuleNotFoundError as error:
        missing = str(error.name).partition(".")[0]
        if missing not in EXTRAS:
            raise
        err_console.print(f"error: this needs the package `{missing}`, which is not installed", markup=False)
        err_console.print(f"hint: {package_install_command(missing)}", markup=False)
        return 1
    except OSError as error:
        if error.filename is None:
            raise
        err_console.print(f"error: `{error.filename}`: {error.strerror}", markup=False)
        return 1
    except MemoryError:
        err_console.print("error: this machine's memory is used up")
        err_console.print("hint: use smaller files, or smaller sizes in the recipe, such as `batch` and `workers`")
        return 1
    except wrong_usage as error:
        if error.format_message():  # without any words, the help has been printed
            err_console.print(f"error: {error.format_message()}", markup=False)
            err_console.print(f"hint: `quorate {name} --help` shows what can be typed", markup=False)
        return 2
    except (KeyboardInterrupt, typer.Abort):
        status = _INTERRUPTED
    if status == _INTERRUPTED and not command.quiet and not _has_no_run(name, sys.argv[2:]):
        launcher = f"{torchrun.relaunch_command()} -m " if torchrun.under_torchrun() else ""
        how = f"; `{launcher}quorate resume RUN` continues it" if command.resumable else ""
        err_console.print(f"stopped{how}", markup=False)
    return int(status or 0)


if __name__ == "__main__":
    main()
