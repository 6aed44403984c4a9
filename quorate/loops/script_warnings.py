"""The one path of warnings to a script. They name its line, and reach the user even if it has turned all warnings off.

Many scripts silence their libraries in their first lines. But our warnings concern the script's own training. So
only a filter that names `QuorateWarning`, or the text of a warning, can hide them.
"""

from __future__ import annotations

import re
import sys
import warnings
from collections.abc import Iterator
from traceback import walk_stack
from types import FrameType
from warnings import warn_explicit

from quorate.core.errors import QuorateWarning
from quorate.core.library_files import is_library_file
from quorate.core.warning_kinds import WarningText

_PRINTED = "__quorate_printed__"  # in the script's module, beside Python's own record of its warnings


def warn_in_script(text: WarningText) -> None:
    """Warn at the innermost line of the present call that belongs to no library, or else at the caller's."""
    show_in_script(QuorateWarning(str(text)), sys._getframe(1))


def show_in_script(warning: QuorateWarning, caller: FrameType | None = None) -> None:
    """Do the same for a warning that exists already, such as one that was caught."""
    frame = _find_script_frame(caller or sys._getframe(1))
    file = frame.f_code.co_filename
    module = str(frame.f_globals.get("__name__"))
    filters = list(_match_filters(str(warning), module, frame.f_lineno))
    action, is_specific = filters[0] if filters else ("default", False)
    is_silenced = action == "ignore" and not is_specific
    if is_silenced:
        action = next((each for each, is_specific in filters if is_specific), "default")
    if action == "ignore":
        return
    if action == "error" and not is_silenced:  # Python would not raise either
        raise warning
    if is_silenced or not _would_python_show():
        _print_once(warning, frame)
        return
    registry = frame.f_globals.setdefault("__warningregistry__", {})
    warn_explicit(warning, QuorateWarning, file, frame.f_lineno, module, registry)


def _find_script_frame(caller: FrameType) -> FrameType:
    for frame, _ in walk_stack(caller):
        file = frame.f_code.co_filename
        if not (file.startswith("<frozen") or is_library_file(file)):
            return frame
    return caller


def _matches(pattern: re.Pattern[str] | str | None, text: str) -> bool:
    if isinstance(pattern, str):  # as in Python's default filters
        return pattern == text
    return pattern is None or pattern.match(text) is not None


def _match_filters(text: str, module: str, line: int) -> Iterator[tuple[str, bool]]:
    """Yield the action of each filter that applies to a warning, and whether that filter was written for ours."""
    for action, message, category, its_module, its_line in warnings.filters:
        is_of_place = _matches(its_module, module) and its_line in (0, line)
        if is_of_place and issubclass(QuorateWarning, category) and _matches(message, text):
            names_text = not _matches(message, "x")  # unlike a pattern such as ".*"
            yield action, category is QuorateWarning or names_text


def _would_python_show() -> bool:
    """Return False if the script has redirected warnings; nobody can tell whether a hook or a logger shows them."""
    shown_by = getattr(warnings.showwarning, "__module__", None) or ""
    if warnings.showwarning is not vars(warnings)["_showwarning_orig"] and not shown_by.startswith("quorate."):
        return False
    return "a text" in str(warnings.formatwarning("a text", QuorateWarning, "", 0, ""))


def _print_once(warning: QuorateWarning, frame: FrameType) -> None:
    text = f"{frame.f_code.co_filename}:{frame.f_lineno}: QuorateWarning: {warning}\n"
    printed = frame.f_globals.setdefault(_PRINTED, set())
    if text not in printed and sys.stderr is not None:
        printed.add(text)
        sys.stderr.write(text)  # scripts for several processes often replace `print`
        sys.stderr.flush()
