from __future__ import annotations

import gc
import os
import signal
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from hypothesis import settings

from quorate.engines import aliasing_switch
from quorate.runs import run_folder
from quorate.runs.run_folder import write_report
from tests import copies

if not torch.cuda.is_available():
    os.environ.setdefault("TRITON_INTERPRET", "1")  # Triton reads it when it is imported

pytest_plugins = ["tests.tiers"]
ROOT = Path(__file__).parents[1]

# Failed assertions in these support modules show their values, as those in test files do.
pytest.register_assert_rewrite(
    "tests.engines.local_training.local_work",
    "tests.engines.simulator.elastic_runs",
    "tests.programs.catalog",
    "tests.programs.recorders",
    "tests.runs.device_runs",
    "tests.runs.report.page_text",
)
copies.install()
copies.collect_garbage_rarely()
settings.register_profile("quorate", deadline=None, max_examples=25, derandomize=True)  # machines are busy at times
settings.register_profile("thorough", deadline=None, max_examples=200)  # pytest --hypothesis-profile thorough
settings.load_profile("quorate")


def pytest_configure() -> None:
    """Make the tests independent of the shell that has started pytest."""
    # A background job ignores SIGINT and SIGQUIT, and `nohup` SIGHUP; all processes of the tests would inherit that.
    # A handler is not inherited, so one that does nothing still protects pytest itself.
    for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP):
        if signal.getsignal(number) == signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else lambda *_: None)


def pytest_collection_finish() -> None:
    """Keep the garbage collector from visiting all imported modules and collected tests again and again."""
    gc.freeze()


@pytest.fixture(scope="session", autouse=True)
def plain_environment() -> Iterator[None]:
    """Tests run in the repository's root, without the caller's settings of terminal, proxies and torchrun."""
    with pytest.MonkeyPatch.context() as changed:
        changed.chdir(ROOT)
        changed.setenv("QUORATE_EXPERIMENTS", "0")  # most trainings of tests are too short to learn anything
        changed.setenv("QUORATE_VERBOSE", "1")  # tests read the settings that scripts print
        changed.setenv(aliasing_switch.SWITCH, os.environ.get(aliasing_switch.SWITCH, "1"))
        for name in ("COLUMNS", "LINES", "FORCE_COLOR", "NO_COLOR", "RANK", "LOCAL_RANK", "WORLD_SIZE"):
            changed.delenv(name, raising=False)
        for name in ("http_proxy", "https_proxy", "grpc_proxy", "all_proxy", "no_proxy"):
            changed.delenv(name, raising=False)
            changed.delenv(name.upper(), raising=False)
        yield


@pytest.fixture(autouse=True)
def own_state_folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Sites keep the second copy of their privacy account in a folder of the test, not in the user's."""
    with pytest.MonkeyPatch.context() as changed:
        changed.setenv("XDG_STATE_HOME", str(tmp_path_factory.getbasetemp() / "state" / uuid.uuid4().hex))
        yield


@pytest.fixture(autouse=True)
def no_earlier_script() -> None:
    """A federation warns of a call of `split_work` before it, which must not be that of an earlier test."""
    if (work := sys.modules.get("quorate.loops.work.work")) is not None:
        work.UNSPLIT.clear()
    if (check := sys.modules.get("quorate.loops.columns.privacy_check")) is not None:
        check._LATEST.request = None  # `privacy` refuses exact columns
    if (metrics := sys.modules.get("quorate.loops.parties.metrics")) is not None:
        metrics._HAS_LEFT.set(False)
    if (transport := sys.modules.get("quorate.loops.federation.worker.transport")) is not None:
        transport._FINISHED.set(0)


@pytest.fixture
def default_output(monkeypatch: pytest.MonkeyPatch) -> None:
    """Scripts and their servers print no settings, as for a user who has not asked for them."""
    monkeypatch.delenv("QUORATE_VERBOSE")


@pytest.fixture
def shared_tensors(monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulations check aliasing only if asked: for tests of the checker, and of the memory that sharing saves."""
    monkeypatch.delenv(aliasing_switch.SWITCH)


@pytest.fixture
def new_interpreters() -> Iterator[None]:
    """Commands begin as a user's do, and import torch anew."""
    with copies.copying("none"):
        yield


@pytest.fixture
def forked_workers() -> Iterator[None]:
    """Whatever runs this Python begins as a copy, not only commands: programs of these tests and scripts, too."""
    with copies.copying("all"):
        yield


@pytest.fixture(scope="session", autouse=True)
def quick_runs() -> Iterator[None]:
    """Runs of this process write no report.html, which takes as long as a short run, and don't wait for the disk."""
    with pytest.MonkeyPatch.context() as changed:
        changed.setattr(run_folder, "write_report", lambda folders, path: None)
        changed.setattr("os.fsync", lambda file: None)
        yield


@pytest.fixture
def reports(monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs write their reports."""
    monkeypatch.setattr(run_folder, "write_report", write_report)


@pytest.fixture
def without_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs of this process write no report.html, which takes as long as a short run."""
    monkeypatch.setattr("quorate.runs.run_folder.write_report", lambda folders, path: None)


@pytest.fixture
def data_folder(request: pytest.FixtureRequest) -> Path:
    """The folder that QUORATE_DATA names; skips unless it holds what the test's `data` marks name.

    `@pytest.mark.data("libsvm/a9a")` states what a test reads.
    """
    named = os.environ.get("QUORATE_DATA")
    for mark in request.node.iter_markers("data"):
        for file in mark.args:
            if not named or not (Path(named) / file).is_file():
                pytest.skip(f"QUORATE_DATA names no folder with {file}")
    return Path(named or ".")
