import io
import os
import signal
import subprocess
import sys
import time

import pytest
import torch

from quorate.core.errors import RunError
from quorate.privacy.homomorphic import helper_process, openfhe
from quorate.privacy.homomorphic.helper_process import HelperProcess, connect
from quorate.privacy.homomorphic.scheme import load_scheme


def script(path, text):
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o700)
    return str(path)


def test_byte_strings_arrive_as_they_were_sent():
    stream = io.BytesIO()
    openfhe.send(stream, [b"", b"one", bytes(1000)])
    stream.seek(0)
    assert openfhe.receive(stream) == [b"", b"one", bytes(1000)]
    with pytest.raises(EOFError):
        openfhe.receive(stream)


@pytest.mark.integration
def test_a_process_that_ends_is_an_error_with_its_last_lines(tmp_path):
    with pytest.raises(RunError, match=r"exit code 3\n  out of luck"):
        HelperProcess(script(tmp_path / "python", "echo out of luck >&2; exit 3"))


@pytest.mark.integration
def test_a_python_without_openfhe_is_named_with_what_to_install(tmp_path):
    python = script(tmp_path / "python", "echo \"No module named 'openfhe'\" >&2; exit 1")
    with pytest.raises(RunError, match=r"(?s)python: No module named 'openfhe'.*hint: .*pip install openfhe=="):
        connect(python)
    with pytest.raises(RunError, match="can't be started"):
        connect(str(tmp_path / "missing"))


@pytest.mark.integration
def test_a_killed_process_is_an_error_once(scheme):
    call = connect()
    if not isinstance(call, HelperProcess):
        pytest.skip("this Python has openfhe: there is no helper process")
    os.kill(call.pid, signal.SIGKILL)
    with pytest.raises(RunError, match="exit code -9"):
        scheme.keys(None)
    assert load_scheme().keys(None)[0].dtype == torch.int64


@pytest.mark.integration
def test_it_ends_with_its_parent(scheme):
    call = connect()
    if not isinstance(call, HelperProcess):
        pytest.skip("this Python has openfhe: there is no helper process")
    code = "import os; from quorate.privacy.homomorphic.helper_process import HelperProcess as H; "
    code += f"print(H({call.python!r}).pid, flush=True); os.kill(os.getpid(), 9)"
    started = subprocess.run([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True, check=False)
    until = time.monotonic() + 30
    while runs(int(started.stdout)):
        assert time.monotonic() < until
        time.sleep(0.05)


def runs(pid):
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    with open(f"/proc/{pid}/stat") as file:
        return file.read().rpartition(")")[2].split()[0] != "Z"


def test_a_python_that_has_openfhe_calls_it_itself(monkeypatch):
    class Calls:
        def add(self, *arguments):
            if not all(isinstance(each, bytes) for each in arguments):
                raise RuntimeError("no bytes")
            return (b"".join(arguments),)

        def keys(self):
            raise RuntimeError("no keys")

    monkeypatch.setattr(openfhe, "Calls", Calls)
    monkeypatch.setattr(helper_process, "_USERS", set())
    call = helper_process._connect.__wrapped__(None, os.getpid())
    assert call("add", b"1", memoryview(b"2")) == [b"12"]
    with pytest.raises(RunError, match="refused a call: no keys"):
        call("keys")


def test_a_fork_does_not_repeat_random_numbers(monkeypatch):
    monkeypatch.setattr(helper_process, "_USERS", {os.getppid()})
    assert next(helper_process._candidates(None)) == sys.executable
