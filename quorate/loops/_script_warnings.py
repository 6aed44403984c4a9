"""Warnings that name a line of the user's script, however deep in the library they arise."""

from __future__ import annotations

import sys
import warnings
from traceback import walk_stack

from quorate.core.errors import QuorateWarning
from quorate.core.library_files import is_library_file


def warn_in_script(text: str) -> None:
    """Warn at the innermost line of the present call that belongs to no library, or else at the caller's."""
    files = (frame.f_code.co_filename for frame, _ in walk_stack(sys._getframe()))
    levels = (level for level, file in enumerate(files, 1) if not (file.startswith("<frozen") or is_library_file(file)))
    warnings.warn(text, QuorateWarning, stacklevel=next(levels, 2))
