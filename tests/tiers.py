"""A pytest plugin that divides the tests into three tiers, and allows only the skips that `allowed_skips.toml` lists.

`--tier quick` selects what `make test` runs: tests that take a fraction of a second, and those marked `engine_run`.
`--tier rest` selects those marked `integration`, `processes` or `slow`. Tests that `integration.txt` lists get the
marker `integration`. `--record-integration` rewrites that list from the durations of a complete run.
`--tier release` selects what does not fit into the time of CI: the tests marked `release`, and those that
`release.txt` lists. If it lists a function with several cases, a sample of them stays in the tier `rest`.
"""

from __future__ import annotations

import re
import tomllib
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import pytest

INTEGRATION = Path(__file__).with_name("integration.txt")
RELEASE = Path(__file__).with_name("release.txt")
ALLOWED_SKIPS = Path(__file__).with_name("allowed_skips.toml")
CASE_SECONDS = 0.15
"""The longest duration of a quick test."""
FUNCTION_SECONDS = 3.0
"""The longest total duration of the quick cases of one test function."""
SAMPLE_STRIDE = 7
"""Of a function in `release.txt`, CI runs every case at this distance. A prime visits each value of a small grid."""
_NOT_QUICK = ("integration", "processes", "slow")


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("tiers")
    group.addoption("--tier", choices=("quick", "rest", "release"), help="run only the tests of one tier")
    group.addoption("--strict-skips", action="store_true", help=f"fail on a skip that {ALLOWED_SKIPS.name} lacks")
    group.addoption("--record-integration", action="store_true", help=f"rewrite {INTEGRATION.name} after the run")


def pytest_configure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):  # workers of xdist send their reports to the main process
        return
    if config.getoption("strict_skips"):
        config.pluginmanager.register(_SkipChecker())
    if config.getoption("record_integration"):
        config.pluginmanager.register(_DurationRecorder())


@pytest.hookimpl(tryfirst=True)  # before `-m` selects by markers
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    listed = set(read_integration_list())
    for item in items:
        if item.nodeid in listed or function_id(item.nodeid) in listed:
            item.add_marker(pytest.mark.integration)
    if tier := config.getoption("tier"):
        tiers = assign_tiers(items)
        config.hook.pytest_deselected(items=[item for item in items if tiers[item] != tier])
        items[:] = [item for item in items if tiers[item] == tier]


def assign_tiers(items: Sequence[pytest.Item]) -> dict[pytest.Item, str]:
    """Return the tier of each test."""
    tiers = {item: tier_of(item) for item in items}
    functions = defaultdict(list)
    for item in items:
        if tiers[item] == "rest":
            functions[function_id(item.nodeid)].append(item)
    listed = set(read_list(RELEASE))
    for function in listed & functions.keys():
        cases = functions[function]
        sample = cases[::SAMPLE_STRIDE] if len(cases) > 1 else []
        tiers |= {item: "release" for item in cases if item not in sample}
    tiers |= {item: "release" for item in items if item.nodeid in listed and tiers[item] == "rest"}
    return tiers


def tier_of(item: pytest.Item) -> str:
    """Return the tier that a test's markers give it."""
    markers = {marker.name for marker in item.iter_markers()}
    if "release" in markers:
        return "release"
    return "quick" if "engine_run" in markers or markers.isdisjoint(_NOT_QUICK) else "rest"


def function_id(test: str) -> str:
    """Return a test's id without its parameters."""
    return test.partition("[")[0]


def read_integration_list() -> list[str]:
    """Return the ids of the test functions and single cases that are too slow for the quick tier."""
    return read_list(INTEGRATION)


def read_list(path: Path) -> list[str]:
    """Return the lines of a file, without its comments."""
    return [line for line in path.read_text().splitlines() if line and not line.startswith("#")]


def select_integration_tests(seconds: Mapping[str, float]) -> Iterator[str]:
    """Yield the ids for `integration.txt`: whole functions, or single cases if at most a third of them are slow."""
    functions = defaultdict(dict)
    for test, duration in seconds.items():
        functions[function_id(test)][test] = duration
    for function, cases in sorted(functions.items()):
        slow = sorted(test for test, duration in cases.items() if duration > CASE_SECONDS)
        quick_seconds = sum(duration for duration in cases.values() if duration <= CASE_SECONDS)
        yield from [function] if 3 * len(slow) > len(cases) or quick_seconds > FUNCTION_SECONDS else slow


class _DurationRecorder:
    """Rewrites `integration.txt` at the end of the run."""

    def __init__(self) -> None:
        self.seconds: dict[str, float] = defaultdict(float)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if "processes" not in report.keywords and "slow" not in report.keywords:
            self.seconds[report.nodeid] += report.duration

    def pytest_sessionfinish(self) -> None:
        measured = {*self.seconds, *map(function_id, self.seconds)}
        kept = [test for test in read_integration_list() if test not in measured]
        header = [line for line in INTEGRATION.read_text().splitlines() if line.startswith("#")]
        INTEGRATION.write_text("\n".join([*header, *sorted([*kept, *select_integration_tests(self.seconds)])]) + "\n")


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
