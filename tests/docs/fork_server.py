"""Starts commands as copies of a process that has imported everything, and shortens the recipes that they load.

A page's commands would otherwise import torch more than a hundred times. All run in a network of their own, if the
system lets a user create one: ports that pages name are free there, and nothing else can be reached.
"""

from __future__ import annotations

import gc
import importlib
import json
import os
import select
import signal
import socket
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from tests.copies import collect_garbage_rarely, end, renew_thread_pool, run_python, status_of
from tests.docs.loopback import connect_loopback
from tests.docs.shorter import shorten_recipes

_PRELOADED = [
    *("quorate.cli.commands", "quorate.runs.run", "quorate.runs.process_worker", "quorate.runs.final_model"),
    *("quorate.runs.federation.roles", "quorate.runs.federation.local", "quorate.serving.endpoint.roles"),
    *("quorate.runs.proofs.recorder", "quorate.proofs.verification", "quorate.proofs.response"),
    *(
        "quorate.analyses.attack_matrix",
        "quorate.analyses.privacy_audit.comparison",
        "quorate.serving.placement.planning",
    ),
    *("sklearn.datasets", "scipy.stats", "tensorboardX", "torch.distributed.run", "torch.fx", "torch._dynamo"),
    *("plotly.graph_objs._figure", "plotly.graph_objs._scatter", "plotly.subplots"),
]


def main() -> None:
    """Answer requests on a socket, a file, until standard input ends."""
    where = Path(sys.argv[1])
    connect_loopback()
    collect_garbage_rarely()
    for name in _PRELOADED:
        with suppress(ImportError):  # an optional package
            importlib.import_module(name)
    sys.modules["quorate.cli.commands"].application()
    shorten_recipes()
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(where.with_suffix(".new")))
    listener.listen(64)
    where.with_suffix(".new").rename(where)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    gc.freeze()  # so that copies share it
    while listener in select.select([listener, sys.stdin], [], [])[0]:
        connection, _ = listener.accept()
        if os.fork() == 0:
            listener.close()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            _supervise(connection)
        connection.close()


def _supervise(connection: socket.socket) -> NoReturn:
    """Carry out one request; kill what it has started when the connection is closed."""
    size, files, _, _ = socket.recv_fds(connection, 4, 3)
    with connection.makefile("rb") as text:
        request = json.loads(text.read(int.from_bytes(size, "big")))
    child = os.fork()
    if child == 0:
        connection.close()
        os.setsid()
        for number, file in enumerate(files):
            os.dup2(file, number)
            os.close(file)
        end(status_of(lambda: _run(**request)))
    for file in files:
        os.close(file)
    connection.sendall(b"%d\n" % child)
    threading.Thread(target=_report_end, args=(child, connection), daemon=True).start()
    select.select([connection], [], [])
    with suppress(ProcessLookupError):
        os.killpg(child, signal.SIGKILL)
    os._exit(0)


def _report_end(child: int, connection: socket.socket) -> None:
    """Send a command's exit status when it has ended."""
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    with suppress(OSError):
        connection.sendall(b"%d\n" % status)


def _run(words: list[str], folder: str, env: dict[str, str]) -> None:
    """Be a command, in this process if it is one of Python."""
    renew_thread_pool()
    os.chdir(folder)
    os.environ.clear()
    os.environ.update({name: value for name, value in env.items() if name != "QUORATE_LAUNCHER"})  # not the parent
    name, *rest = words
    if words[:2] == ["python", "-P"]:  # the process that holds a worker's connection, which imports little
        os.execv(sys.executable, [sys.executable, *rest])
    python = Path(env["PAGE_COMMANDS"]) / "python"
    sys.executable = str(python)  # so that workers, too, start here
    if name == "quorate":
        sys.argv = words
        sys.modules["quorate.cli.commands"].main()
    elif name == "torchrun":
        sys.argv = words
        sys.modules["torch.distributed.run"].main()
    elif name == "python":
        run_python(rest)
    else:
        os.execvp(name, words)


if __name__ == "__main__":
    main()
