"""A pytest plugin that divides the tests into three tiers, and allows only the skips that `allowed_skips.toml` lists.

`--tier quick` selects what `make test` runs: tests that take a fraction of a second, and those marked `engine_run`.
`--tier rest` selects those marked `integration`, `processes` or `promise`, and one of 24 parts of those marked
`slow`. The commit chooses that part, unless `--part` names it. `--tier release` selects all slow tests, or one part.
Tests marked `torchft` are in no tier, since they need another Python; `make test-elastic` runs them.
"""

from __future__ import annotations

import re
import subprocess
import tomllib
import zlib
from collections.abc import Collection
from pathlib import Path

import pytest

ALLOWED_SKIPS = Path(__file__).with_name("allowed_skips.toml")
PARTS = 24
"""The number of parts of the slow tests."""


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("tiers")
    group.addoption("--tier", choices=("quick", "rest", "release"), help="run only the tests of one tier")
    group.addoption("--part", type=int, choices=range(1, PARTS + 1), help="run this part of a tier's slow tests")
    group.addoption("--strict-skips", action="store_true", help=f"fail on a skip that {ALLOWED_SKIPS.name} lacks")


def pytest_configure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):  # workers of xdist send their reports to the main process
        config.option.part = config.workerinput["part"]
        return
    if config.getoption("tier") == "rest" and config.getoption("part") is None:
        config.option.part = choose_part(config.rootpath)
    if config.getoption("strict_skips"):
        config.pluginmanager.register(_SkipChecker())


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node) -> None:
    node.workerinput["part"] = node.config.getoption("part")


def choose_part(folder: Path) -> int:
    """Return the part that the present commit runs; the first one outside a repository."""
    try:
        commit = subprocess.run(["git", "rev-parse", "HEAD"], cwd=folder, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError):
        return 1
    return int(commit, 16) % PARTS + 1


def find_part(test: str) -> int:
    """Return the part of a slow test, given its id."""
    return zlib.crc32(test.encode()) % PARTS + 1


def find_tier(markers: Collection[str]) -> str:
    """Return the tier that a test's markers give it."""
    if "engine_run" in markers:
        return "quick"
    if "promise" in markers:
        return "rest"
    if "slow" in markers:
        return "release"
    return "rest" if "integration" in markers or "processes" in markers else "quick"


def _is_selected(item: pytest.Item, tier: str, part: int | None) -> bool:
    if item.get_closest_marker("torchft"):
        return False
    own = find_tier({marker.name for marker in item.iter_markers()})
    if own == "release" and tier != "quick":
        return part in (None, find_part(item.nodeid))
    return own == tier


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if tier := config.getoption("tier"):
        selected = {item for item in items if _is_selected(item, tier, config.getoption("part"))}
        config.hook.pytest_deselected(items=[item for item in items if item not in selected])
        items[:] = [item for item in items if item in selected]


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("torchft"):
        pytest.importorskip("torchft", reason="needs torchft, and so Python 3.13: `make test-elastic`")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if config.getoption("tier") == "rest":
        part = config.getoption("part")
        terminalreporter.line(f"this run had part {part} of {PARTS} of the slow tests: make test-release PART={part}")


def function_id(test: str) -> str:
    """Return a test's id without its parameters."""
    return test.partition("[")[0]


class _SkipChecker:
    """Fails the run if a test or a module was skipped for a reason that is not listed."""

    def __init__(self) -> None:
        self.allowed = tomllib.loads(ALLOWED_SKIPS.read_text())["skip"]
        self.unlisted: set[str] = set()

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if not report.skipped or hasattr(report, "wasxfail"):
            return
        message = report.longrepr[2].removeprefix("Skipped: ")
        if not any(
            report.nodeid.startswith(tuple(each["tests"])) and re.fullmatch(each["message"], message)
            for each in self.allowed
        ):
            self.unlisted.add(f"{function_id(report.nodeid)}: {message}")

    pytest_collectreport = pytest_runtest_logreport

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self.unlisted and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self.unlisted:
            terminalreporter.section("skips that are not allowed", red=True)
            for line in sorted(self.unlisted):
                terminalreporter.line(line)
            terminalreporter.line(f"hint: install what they need, or give the reason in tests/{ALLOWED_SKIPS.name}")
