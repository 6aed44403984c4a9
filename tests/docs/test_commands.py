"""Every command of the manual works: each page is played as its reader would type it.

`pages.py` says how a page is read, `sessions.py` plays it. What can't run here stands in `INSTEAD`, with what is
checked in its place; what is neither there nor a program of `PROGRAMS` is an error.
"""

from __future__ import annotations

import os
import re
import shlex
import tomllib
from collections.abc import Callable
from pathlib import Path

import pytest
import typer

from quorate.cli.commands import application
from quorate.cli.declarations import declared_commands
from tests.docs.pages import Command, File, blocks, list_written_pages, read_paths, session
from tests.docs.sessions import ROOT, Session, fork_server

PAGES = {
    path.relative_to(ROOT).as_posix(): path.read_text()
    for path in [
        *(ROOT / "README.md", ROOT / "CONTRIBUTING.md"),
        *list_written_pages(),
        *sorted((ROOT / "examples").rglob("*.md")),
    ]
}
PATHS = read_paths()
SINGLE_PAGES = [page for page in PAGES if not any(page in each for each in PATHS.values())]
IN_A_CLONE = ("README.md", "CONTRIBUTING.md", "docs/benchmarks", "docs/design.md", "examples/")
"""Pages whose reader is in a clone of the repository; others begin in an empty folder."""
PROGRAMS = {
    *("quorate", "python", "python3", "torchrun", "curl", "bash"),
    *(".", "cat", "cd", "cmp", "cp", "diff", "echo", "export", "grep", "head", "kill", "ls", "mkdir", "mv", "printf"),
    *("set", "sha256sum", "sleep", "sort", "tail", "tar", "test", "touch", "unset", "wc"),
}
"""What a page may run, in pipes and after variables, too."""


def make(found: re.Match[str], _: Session) -> None:
    """The Makefile has the targets."""
    targets = re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert set(re.findall(r"(?<!\S)[a-z][\w-]*(?!\S)", found[1])) <= set(targets), "the Makefile has no such target"


def install(found: re.Match[str], _: Session) -> None:
    """What pip installs is this package, with extras that it has, or a package that it names."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    known = " ".join([*project["dependencies"], *(each for group in extras.values() for each in group)])
    for word in [each for each in shlex.split(found[1]) if not each.startswith("-")]:
        name, _, rest = word.partition("[")
        assert set(filter(None, rest.rstrip("]").split(","))) <= set(extras), f"there is no extra {rest}"
        assert name == "." or re.search(rf"\b{name}\b", known), f"`{name}` is another package"


def environment(found: re.Match[str], here: Session) -> None:
    """The virtual environment will be there: the page, or the Makefile, makes it."""
    assert found[1] in (*here.environments, ".venv"), f"nothing has made `{found[1]}`"


def new_environment(found: re.Match[str], here: Session) -> None:
    """Nothing is made; remembers the name."""
    here.environments.append(found[1])


def clone(found: re.Match[str], here: Session) -> None:
    """A copy of this repository stands for the clone."""
    here.clone(found[2] or Path(found[1]).stem)


_ELASTIC = "tests/engines/elastic/test_worker.py::test_each_sample_is_used_once_though_workers_fail_and_join"
INSTEAD: dict[str, str | Callable[[re.Match[str], Session], None]] = {
    r"make (.+)": make,
    r"(?:python3? -m )?pip install (.+)": install,
    r"python3? -m venv (\S+)": new_environment,
    r"(?:\.|source) (\S+)/bin/activate": environment,
    r"git clone (\S+)(?: (\S+))?": clone,
    r"torchrun .*--nnodes.* -m quorate run": "tests/runs/test_process_worker.py::test_torchrun_gives_the_same_bits",
    r"torchrun .*--nnodes.* -m quorate measure": "tests/cli/test_measure.py::test_ranks_of_torchrun_write_one_file",
    r"quorate rehearse ": "tests/cli/test_rehearse.py::test_auto_chooses_for_the_given_link_and_not_for_loopback",
    r"quorate run .*--elastic": _ELASTIC,
    r"quorate join ": _ELASTIC,
    r"(torchrun .* -m )?quorate check --machines": "tests/cli/machine_check/test_check.py"
    "::test_two_nodes_are_timed_and_resume",
    r"quorate check --gpus": "tests/gpu/test_check.py::test_all_checks_pass_on_two_gpus",
    r"quorate federation serve .*--out run --page": "tests/loops/federation/fleet_cases.py"
    "::case_replicas_share_a_secret_and_are_seen_everywhere",
    r"quorate .*--track mlflow": "tests/runs/trackers/test_mlflow.py"
    "::test_the_store_holds_the_metrics_and_settings_of_the_run_folder",
    r"quorate .*--track wandb": "tests/runs/trackers/test_wandb.py::test_a_killed_run_is_continued_under_its_id",
    r"quorate --install-completion": "tests/cli/test_completion.py"
    "::test_bash_completes_and_no_command_needs_torch_for_it",
    r"quorate run .*--hosts": "tests/engines/hosts/test_cluster.py"
    "::test_a_run_on_several_machines_has_the_result_of_a_simulated_one",
    r"flwr run |flower-superlink |flower-supernode ": "tests/engines/flower/test_server.py"
    "::test_a_federation_on_flower_has_the_bits_of_the_simulation",
}
"""Commands that can't run here: a pattern, and a test that does the same, or a function that checks what it can."""

SHORTER = {
    r"quorate advise (?!.*--workers)": " --workers 3",
    r"quorate attack (?!.*--attack)": " --attack sign_flip",
    r"quorate attack (?!.*--defence)": " --defence median",
    r"quorate attack ": " --seeds 1",
    r"quorate (compare|sweep) .*--seeds": " --seeds 2 --simulate 2 --processes 1",
    r"quorate compare .*--tune": " --tuning-seeds 1",
    r"quorate federation invite .*--request": " <<< y",
}
"""What is added to commands: options, because their defaults take minutes, and replies to questions."""


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with fork_server(tmp_path_factory.mktemp("commands")) as where:
        yield where


def programs(text: str) -> set[str]:
    """Return the first words of a pipe's commands."""
    quoted = r"""'[^']*'|"(?:\\.|[^"\\])*"|\$\([^)]*\)"""
    stages = re.sub(rf"(\w+=)?(?:{quoted})", lambda found: f"{found[1] or ''}_", text).split("\n")[0].split("|")
    words = [re.sub(r"^(?:\w+=\S*(?:\s+|$))*", "", stage.strip()) for stage in stages]
    return {word.split()[0] for word in words if word}


def instead(command: Command, here: Session) -> bool:
    """Check what stands in the table in place of a command; return whether there is something."""
    for pattern, checked in INSTEAD.items():
        if found := re.match(pattern, command.text):
            if isinstance(checked, str):
                file, _, name = checked.partition("::")
                assert f"def {name}(" in (ROOT / file).read_text() if name else (ROOT / file).exists(), checked
                assert not (wrong := usage(command.text)), wrong
            else:
                checked(found, here)
            return True
    return False


def play(page: str, here: Session) -> None:
    """Do what a page's reader does."""
    try:
        for step in session(page):
            if isinstance(step, File):
                here.write(step)
                continue
            try:
                if instead(step, here):
                    continue
            except AssertionError as error:
                here.problems.append(f"line {step.line}: `{step.text}`: {error}")
                continue
            if unknown := programs(step.text) - PROGRAMS:
                found = f"line {step.line}: `{step.text}` is not run"
                here.problems.append(f"{found}: add {', '.join(sorted(unknown))} to PROGRAMS or INSTEAD")
                continue
            here.run(step, "".join(more for pattern, more in SHORTER.items() if re.match(pattern, step.text)))
    finally:
        here.end()


@pytest.mark.processes
@pytest.mark.parametrize("page", [page for page in SINGLE_PAGES if session(PAGES[page])])
def test_a_page_s_commands_work_one_after_the_other(page, server, tmp_path):
    for name in sorted(set(re.findall(r"\$QUORATE_DATA/(\w+)/", PAGES[page]))):
        if not (os.environ.get("QUORATE_DATA") and Path(os.environ["QUORATE_DATA"], name).is_dir()):
            pytest.skip(f"QUORATE_DATA names no folder with {name}/")
    here = Session(tmp_path, server)
    if page.startswith(IN_A_CLONE):
        here.clone(".")
    play(PAGES[page], here)
    if here.problems:
        pytest.fail("\n".join([page, *here.problems]), pytrace=False)
    if here.lacking:
        pytest.skip("all others work, but " + "; ".join(here.lacking))


@pytest.mark.processes
@pytest.mark.parametrize("path", PATHS)
def test_a_path_s_pages_work_in_their_order(path, server, tmp_path):
    here = Session(tmp_path, server)
    for page in PATHS[path]:
        play(PAGES[page], here)
        if here.problems or here.lacking:
            pytest.fail("\n".join([page, *here.problems, *here.lacking]), pytrace=False)


WRONG = """\
```sh
quorate run first_run --simulte 2
frobnicate
make nothing
quorate list top_k
```

```
[aggregator] name = 3
```

```sh
quorate list top_k
```

```
error: there is no codec
```

```sh
ls /etc
quorate flower init
pip install quorate
quorate run cifar10_resnet --data FOLDER --out run
quorate report run
echo $HOME && false
```
"""


@pytest.mark.processes
def test_what_is_wrong_or_missing_is_reported_with_its_line(server, tmp_path, monkeypatch):
    monkeypatch.delenv("QUORATE_DATA", raising=False)
    here = Session(tmp_path, server)
    play(WRONG, here)
    expected = {
        2: "failed with status 2",
        3: "is not run: add frobnicate to",
        4: "make nothing",
        5: "does not print `[aggregator] name =`",
        13: "ended well, unlike the page says",
        21: "`/etc` is outside",
        22: "failed with status",
        23: "`quorate` is another package",
        26: "`false` is not run",
    }
    assert [int(re.match(r"line (\d+): ", each)[1]) for each in here.problems] == list(expected)
    assert [each for each, part in zip(here.problems, expected.values(), strict=True) if part not in each] == []
    assert [each.partition(":")[0] for each in here.lacking] == ["line 24", "line 25"]


def usage(text: str) -> str:
    """Return what is wrong with the words of `quorate ...`, which may hold placeholders such as N or RUN."""
    words = shlex.split(text.split(" ...")[0], comments=True)
    if words[0] != "quorate" or len(words) == 1 or words[1].startswith("-"):
        return ""
    if words[1] not in declared_commands():
        return f"there is no command `{words[1]}`"
    command, words = typer.main.get_command(application(words[1])), words[1:]
    while words and hasattr(command, "commands"):
        if words[0] not in command.commands:
            return f"there is no command `{words[0]}`"
        command, words = command.commands[words[0]], words[1:]
    if hasattr(command, "commands"):
        return ""
    try:
        command.make_context("quorate", ["1" if re.fullmatch("[A-Z]", each) else each for each in words])
    except Exception as error:
        return "" if type(error).__name__ in ("MissingParameter", "Exit") else str(error)
    return ""


@pytest.mark.integration
@pytest.mark.parametrize("page", PAGES)
def test_commands_in_a_page_s_sentences_can_be_typed(page):
    text = PAGES[page]
    for block in blocks(text):
        text = text.replace(block.text, "\n")
    wrong = {}
    for found in re.findall(r"`(quorate [^`]+)`", text):
        if problem := usage(re.sub(r"\s+", " ", found)):
            wrong[found] = problem
    assert wrong == {}


@pytest.mark.parametrize("page", PAGES)
def test_commands_appear_only_in_sh_blocks(page):
    other = [block.line for block in blocks(PAGES[page]) if block.language in ("", "text") and is_typed(block.text)]
    assert other == [], f"write ```sh above these lines of {page}"


def is_typed(text: str) -> bool:
    return re.match(r"(?:\$ )?(?:quorate|python3?|torchrun|pip|make) ", text) is not None
