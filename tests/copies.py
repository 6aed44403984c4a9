"""Commands of this Python that begin as copies of a process that has imported torch: in hundredths of a second.

`subprocess` starts them as always. They are children of the process that starts them, with their own process ids,
signals, exit statuses and entries in `/proc`; only the modules are there already, and torch has one thread until a
command asks for more. Without being asked, `python -m quorate`, torchrun and the processes of pools begin so, with all
that they start; `python -c` and scripts are new interpreters, for tests of imports.
"""

from __future__ import annotations

import atexit
import ctypes
import fcntl
import gc
import importlib
import json
import os
import re
import runpy
import signal
import socket
import subprocess
import sys
import threading
import time
import traceback
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from inspect import signature
from multiprocessing import util
from pathlib import Path
from typing import Any, Literal, NoReturn

_PRELOADED = [
    *("quorate.cli.commands", "quorate.runs.run", "quorate.runs.process_worker", "quorate.runs.final_model"),
    *("quorate.runs.federation.roles", "quorate.runs.federation.local", "quorate.serving.endpoint.roles"),
    *("quorate.runs.elastic_worker", "quorate.runs.elastic_coordinator", "quorate.engines.local_training.process_pool"),
    *("quorate.loops.distributed", "quorate.loops.federation.worker.loop", "quorate.loops.federation.server.server"),
    *("sklearn.datasets", "tensorboardX", "torch.distributed.launcher.api", "torch._dynamo"),
    *("pytest", "tests.tiny", "tests.engines.federation_lab"),
    *("plotly.graph_objs._figure", "plotly.graph_objs._scatter", "plotly.subplots"),
]
_LONGEST = 4000  # bytes of a command, and of its environment, that /proc shows at least
_CHILD_SUBREAPER = 36  # PR_SET_CHILD_SUBREAPER: orphans below a process become its children
_begin = subprocess.Popen._execute_child  # type: ignore[attr-defined]
_spawn = util.spawnv_passfds  # type: ignore[attr-defined]


_COMMANDS = re.compile(
    r"(-(?![cm] )\S+ )*(-m (quorate|torch\.distributed\.run)\b|-c from multiprocessing\.(spawn|forkserver) import)"
)
_copied = "commands"


@contextmanager
def copying(what: Literal["all", "commands", "none"]) -> Iterator[None]:
    """Choose what begins as a copy: all that runs this Python; `quorate`, torchrun and pools; or nothing."""
    global _copied
    before, _copied = _copied, what
    try:
        yield
    finally:
        _copied = before


def collect_garbage_rarely() -> None:
    """Raise the garbage collector's thresholds. With Python's own, it takes a quarter of the time of large imports."""
    gc.set_threshold(20_000, 10, 50)


def renew_thread_pool() -> None:
    """Let a forked process build torch's thread pool anew, before it has further threads.

    Otherwise the threads of autograd race for that when they start, and one may abort with "Invalid thread pool". A
    CUDA build without a GPU starts eight of them once it has made fake tensors, as FSDP2 does.
    """
    if (torch := sys.modules.get("torch")) is not None:
        torch.set_num_threads(torch.get_num_threads())


def install() -> None:
    """Have `subprocess` and `multiprocessing` start copies."""
    subprocess.Popen._execute_child = _begin_copy  # type: ignore[attr-defined]
    util.spawnv_passfds = _spawn_copy  # type: ignore[attr-defined]


def _begins_as_copy(words: Sequence[str]) -> bool:
    is_command = _COMMANDS.match(" ".join(words[1:])) is not None
    return words[0] == sys.executable and (_copied == "all" or (_copied == "commands" and is_command))


def _imports_other_quorate(env: Mapping[str, str]) -> bool:
    """Return whether `PYTHONPATH` leads to the package of a release, in place of which a copy would run today's."""
    own = Path(__file__).parents[1].resolve()
    folders = [Path(each).resolve() for each in env.get("PYTHONPATH", "").split(os.pathsep) if each]
    return any(each != own and (each / "quorate" / "__init__.py").exists() for each in folders)


def _spawn_copy(path: bytes | str, words: Sequence[str | bytes], files: Sequence[int]) -> int:
    """Do what `multiprocessing` does to start a process; return its id."""
    texts = [os.fsdecode(path), *map(os.fsdecode, words[1:])]
    if not _COMMANDS.match(" ".join(texts[1:])) or not _begins_as_copy(texts):
        return int(_spawn(path, words, files))
    return _start((texts, os.getcwd(), dict(os.environ), False), {number: number for number in (0, 1, 2, *files)})


def _begin_copy(popen: Any, *given: Any) -> None:
    """Do what `Popen` does to start a process."""
    told = signature(_begin).bind(popen, *given).arguments
    words = [told["args"]] if isinstance(told["args"], str | os.PathLike) else list(map(os.fspath, told["args"]))
    env = dict(os.environ if told["env"] is None else told["env"])
    if not _begins_as_copy(words) or _imports_other_quorate(env):
        _begin(popen, *given)
        return
    ends = (told["p2cread"], told["c2pwrite"], told["errwrite"])
    files = {number: number if end == -1 else end for number, end in enumerate(ends)}
    files |= {number: number for number in told["pass_fds"]}
    popen.pid = _start((words, os.fspath(told["cwd"] or os.getcwd()), env, told["start_new_session"]), files)
    popen._child_created = True
    popen._close_pipe_fds(
        *(told[name] for name in ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite"))
    )


Command = tuple[Sequence[str], str, Mapping[str, str], bool]
"""Its words, folder and environment, and whether it begins a session."""


def _start(command: Command, files: Mapping[int, int]) -> int:
    """Have the server start a process, which this one adopts; return its id.

    Args:
        files: open files of this process by the numbers that the command knows them by.
    """
    prctl = ctypes.CDLL(None).prctl
    prctl(_CHILD_SUBREAPER, 1)
    try:
        socket.send_fds(_server(), [json.dumps([command, list(files)]).encode()], list(files.values()))
        return int(_server().recv(100))
    finally:
        prctl(_CHILD_SUBREAPER, 0)


@cache
def _server() -> socket.socket:
    """Start the process that is copied; it ends with this one."""
    here, there = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    root = str(Path(__file__).parents[1])
    path = os.pathsep.join([root, os.environ.get("PYTHONPATH", "")])
    env = os.environ | {"PYTHONPATH": path, "OMP_NUM_THREADS": "1", "ROOM": " " * _LONGEST}
    words = [sys.executable, "-m", "tests.copies", str(there.fileno()), " " * _LONGEST]
    with there, copying("none"):
        server = subprocess.Popen(words, pass_fds=[there.fileno()], env=env, stdin=subprocess.DEVNULL)
    atexit.register(lambda: (here.close(), server.wait()))
    return here


def _import_all() -> None:
    """Import what commands need, which takes seconds."""
    collect_garbage_rarely()
    for name in _PRELOADED:
        with suppress(ImportError):  # an optional package
            importlib.import_module(name)
    sys.modules["quorate.cli.commands"].application()
    os.fsync = lambda file: None  # tests survive no loss of power
    gc.freeze()  # so that copies share it


def _serve(connection: socket.socket) -> NoReturn:
    """Start commands until the connection is closed."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda *_: None)  # they are for those that this process serves
    while (received := socket.recv_fds(connection, 1 << 18, 250))[0]:
        command, numbers = json.loads(received[0])
        reading, writing = os.pipe()
        if (between := os.fork()) == 0:
            _start_orphan(command, dict(zip(numbers, received[1], strict=True)), writing)
        os.waitpid(between, 0)
        connection.send(os.read(reading, 100))
        for number in (reading, writing, *received[1]):
            os.close(number)
    os._exit(0)


def _start_orphan(command: Command, files: Mapping[int, int], writing: int) -> NoReturn:
    """Start a process and end, so that it is adopted; write its id to a pipe."""
    own = os.getpid()
    if started := os.fork():
        os.write(writing, str(started).encode())
        os._exit(0)
    while os.getppid() == own:
        time.sleep(0.0005)
    _become(command, files)


def _own_server() -> socket.socket:
    """Leave a copy of this process, before it does anything else, as the server for what it starts."""
    here, there = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    if os.fork() == 0:
        _arrange({2: 2, 3: there.fileno()})
        _serve(socket.socket(fileno=3))
    there.close()
    return here


def _become(command: Command, files: Mapping[int, int]) -> NoReturn:
    """Be a command in this process, which has just been copied."""
    global _copied, _server
    words, folder, env, own_session = command
    if own_session:
        os.setsid()
    _arrange(files)
    own = _own_server()
    renew_thread_pool()
    _copied, _server = "all", lambda: own
    install()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    _show(words, env)
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(env)
    sys.path[:] = list(
        dict.fromkeys([folder, *filter(None, env.get("PYTHONPATH", "").split(os.pathsep)), *sys.path[1:]])
    )
    end(status_of(lambda: run_python(words[1:])))


def _arrange(files: Mapping[int, int]) -> None:
    """Have this process know only some of its open files, by new numbers."""
    kept = {number: fcntl.fcntl(file, fcntl.F_DUPFD, 1000) for number, file in files.items()}
    nothing = os.open(os.devnull, os.O_RDWR)
    for number in [int(each.name) for each in Path("/proc/self/fd").iterdir() if int(each.name) < 1000]:
        with suppress(OSError):  # the folder itself, which is closed
            os.fstat(number)
            os.dup2(nothing, number)  # an object that closes it later does no harm
    for number, file in kept.items():
        os.dup2(file, number)
        os.close(file)


def _show(words: Sequence[str], env: Mapping[str, str]) -> None:
    """Have /proc show a command and its environment as those of this process."""
    places = list(map(int, Path("/proc/self/stat").read_text().rpartition(")")[2].split()[45:49]))
    for first, last, texts in ((*places[:2], words), (*places[2:], [f"{name}={env[name]}" for name in env])):
        whole = b"\0".join(map(os.fsencode, texts))[: last - first - 1]
        ctypes.memmove(first, whole.ljust(last - first, b"\0"), last - first)


def run_python(words: Sequence[str]) -> None:
    """Do what `python WORDS` does."""
    while words[0].startswith("-") and words[0] not in ("-m", "-c"):  # options such as -u
        words = words[1:]
    if words[:1] == ["-m"]:
        sys.argv, sys.path[0] = list(words[1:]), os.getcwd()
        runpy.run_module(words[1], run_name="__main__", alter_sys=True)
    elif words[:1] == ["-c"]:
        sys.argv, sys.path[0] = ["-c", *words[2:]], os.getcwd()
        exec(compile(words[1], "<string>", "exec"), {"__name__": "__main__"})
    else:
        sys.argv, sys.path[0] = list(words), str(Path(words[0]).resolve().parent)
        runpy.run_path(words[0], run_name="__main__")


def status_of(command: Callable[[], None]) -> int:
    """Return a command's exit status, as Python would end with it."""
    try:
        command()
    except SystemExit as stop:
        if isinstance(stop.code, str):
            print(stop.code, file=sys.stderr)
        return stop.code if isinstance(stop.code, int) else int(stop.code is not None)
    except BaseException:
        traceback.print_exc()
        return 1
    return 0


def end(status: int) -> NoReturn:
    """Exit without taking apart what was imported, which takes longer than most commands."""
    threading._shutdown()  # type: ignore[attr-defined]  # waits for threads
    for finalizer, entry in list(weakref.finalize._registry.items()):
        if getattr(entry.func, "__module__", "") == "torch.library":  # it would unregister thousands of operators
            finalizer.atexit = False
    atexit._run_exitfuncs()
    with suppress(OSError):
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(status)


if __name__ == "__main__":
    from tests import copies  # the module whose `copying` the copies will call, which `__main__` is not

    copies._import_all()
    copies._serve(socket.socket(fileno=int(sys.argv[1])))
