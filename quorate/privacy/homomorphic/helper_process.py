"""Call OpenFHE: in this process if its Python has the package, otherwise in a helper process of another Python.

Each wheel of OpenFHE fits one version of Python only, although pip installs it on all.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import threading
import weakref
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import IO

from quorate.core.errors import RunError
from quorate.privacy.homomorphic import openfhe

PYTHONS = ("python3.10", "python3.12")
"""The Python versions for which OpenFHE's current release has wheels."""
_ENVIRONMENT = "openfhe"  # a virtual environment with the package, in the folder of the one that is running
_LINES = 8
_GRACE = 0.5  # seconds that a process has to end


class HelperProcess:
    """A helper process that runs OpenFHE in another Python interpreter, and ends with this process.

    Args:
        python: path of the Python interpreter.

    Raises:
        RunError: if it can't be started, e.g. because it has no package openfhe.
    """

    def __init__(self, python: str) -> None:
        """Start the OpenFHE helper in the interpreter `python`, and wait for its first message."""
        self.python, self._lock = python, threading.Lock()
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115, it is closed with this object
        # -E: paths of this Python's packages are of no use to another one. Threads that wait must not keep cores busy.
        try:
            self._process = subprocess.Popen(
                [python, "-E", openfhe.__file__],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._errors,
                env={"OMP_WAIT_POLICY": "passive"} | os.environ,
            )
        except OSError as error:
            self._errors.close()
            raise RunError(f"`{python}` can't be started: {error.strerror}") from error
        self.end = weakref.finalize(self, _stop_helper, self._process, self._errors, os.getpid())
        self._receive()

    @property
    def pid(self) -> int:
        """The helper's process ID."""
        return self._process.pid

    def __call__(self, name: str, *arguments: bytes | memoryview) -> list[bytes]:
        """Call the named method of `openfhe.Calls` in the helper process, and return its results.

        Raises:
            RunError: if it fails.
        """
        assert self._process.stdin is not None
        with self._lock:
            try:
                openfhe.send(self._process.stdin, [name.encode(), *arguments])
            except (BrokenPipeError, ValueError) as error:
                raise self._handle_exit() from error
            return self._receive()

    def _receive(self) -> list[bytes]:
        """Read the helper's reply and return its results; raise a `RunError` if the call failed or the helper died."""
        assert self._process.stdout is not None
        try:
            status, *results = openfhe.receive(self._process.stdout)
        except EOFError as error:
            raise self._handle_exit() from error
        if status != b"ok":
            raise RunError(f"OpenFHE refused a call: {results[0].decode(errors='replace')}")
        return results

    def _handle_exit(self) -> RunError:
        """Clean up after the helper process has died, and return an error with its exit code and last output."""
        _connect.cache_clear()  # so that the next call starts another one
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(_GRACE)
        lines = list[str]()
        if self.end.alive:
            self._errors.seek(0)
            lines = self._errors.read().decode(errors="replace").strip().splitlines()[-_LINES:]
        self.end()
        return RunError(
            f"the process `{self.python}` that encrypts has ended with exit code {self._process.returncode}"
            + "".join(f"\n  {line}" for line in lines)
        )


def _stop_helper(process: subprocess.Popen[bytes], errors: IO[bytes], owner: int) -> None:
    """Close a helper process's pipes and wait for it, killing it after a grace period; a fork only closes `errors`."""
    errors.close()
    if os.getpid() == owner:  # not in a fork of the process that started it
        for stream in (process.stdin, process.stdout):
            assert stream is not None
            with suppress(OSError):  # of what was not sent yet
                stream.close()
        try:
            process.wait(_GRACE)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


class ThisProcess:
    """Calls OpenFHE directly in this process, with the interface of `HelperProcess`."""

    def __init__(self) -> None:
        """Initialise OpenFHE in the current process, with a lock that serialises calls."""
        self._calls, self._lock = openfhe.Calls(), threading.Lock()

    def __call__(self, name: str, *arguments: bytes | memoryview) -> list[bytes]:
        """Call the named method of `openfhe.Calls`, and return its results."""
        with self._lock:
            try:
                return list(getattr(self._calls, name)(*map(bytes, arguments)))
            except (RuntimeError, ValueError) as error:
                raise RunError(f"OpenFHE refused a call: {error}") from error


Call = HelperProcess | ThisProcess


def connect(python: str | None = None) -> Call:
    """Return the cached object that executes OpenFHE calls, in this process or in a helper process.

    Args:
        python: name or path of a Python that has the package openfhe; None: the first that has it among this Python,
            that of the virtual environment `openfhe` inside the running one, and `PYTHONS` on the PATH.

    Raises:
        RunError: if none has it; the hint says what to install.
    """
    return _connect(python, os.getpid())


_USERS = set[int]()
"""IDs of the processes that have called OpenFHE directly; a fork would repeat its random numbers, so it needs a
helper.
"""


@lru_cache(maxsize=8)
def _connect(python: str | None, process: int) -> Call:
    """Use OpenFHE in this process if possible, or else start a helper in the first Python that has it; cached."""
    failures = []
    if python is None and not _USERS - {process}:
        try:
            call = ThisProcess()
            _USERS.add(process)
            return call
        except ImportError as error:
            failures.append(f"{sys.executable}: {error}")
    for path in _candidates(python):
        try:
            return HelperProcess(path)
        except RunError as error:
            first, *lines = error.problem.splitlines()
            failures.append(
                f"{path}: {next((line for line in lines if 'Error' in line), (lines or [first])[0]).strip()}"
            )
    raise RunError(
        "homomorphic encryption needs a Python that has the package openfhe; none was found"
        + "".join(f"\n  {each}" for each in failures),
        f"with Python 3.10: python3.10 -m venv {Path(sys.prefix, _ENVIRONMENT)} && "
        f"{Path(sys.prefix, _ENVIRONMENT, 'bin', 'pip')} install openfhe==1.6.1.0.22.4",
    )


def _candidates(python: str | None) -> Iterator[str]:
    """Yield the paths of the Python interpreters in which to try starting an OpenFHE helper."""
    if python is not None:
        yield shutil.which(os.path.expanduser(python)) or python
        return
    if _USERS:
        yield sys.executable
    own = Path(sys.prefix, _ENVIRONMENT, "bin", "python")
    if own.exists():
        yield str(own)
    yield from filter(None, map(shutil.which, PYTHONS))
