"""Check that the lower bounds in pyproject.toml are true: `python3 tests/packaging/lowest.py FOLDER [JOB...]`.

This builds a wheel of the checkout, and installs it below FOLDER with the lowest allowed version of every direct
dependency. It then runs the first commands of the manual and the scripts in `jobs/`, each in an empty folder. Every
extra needs a script with its name, and every lower bound must be a version that was released.

Flower needs higher versions of some packages, and the integration with `Trainer` accepts lower ones. Each gets an
environment of its own, which takes all other packages from the first.

`--versions pinned-torch` takes torch and triton from constraints.txt instead, which saves a download of 4 GB.
`--versions newest` takes the newest allowed version of everything.
"""

import argparse
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
import tomllib
import venv
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
JOBS = Path(__file__).resolve().with_name("jobs")
SOURCES = ("pyproject.toml", "setup.py", "MANIFEST.in", "README.md", "LICENSE")
SOURCE_FOLDERS = ("quorate", "recipes", "clusters", "examples")
TOOLS = ("dev", "docs")
OWN_ENVIRONMENTS = ("flower", "trainer")
TIMEOUT = 900  # seconds for one job, on a busy machine


def lowest_versions(requirements):
    """Return the lowest allowed version of each package. If several requirements name one, their bounds must agree."""
    versions = {}
    for requirement in requirements:
        found = re.match(r"([\w.-]+)[^;]*?[>=]=\s*([\d.]+)", requirement)
        if found is None:
            raise SystemExit(f"error: `{requirement}` has no lower bound")
        name, version = found.groups()
        if versions.setdefault(name, version) != version:
            raise SystemExit(f"error: {name} has two lower bounds, {versions[name]} and {version}")
    return versions


def choose_versions(lowest, choice):
    """Return the versions to install for a value of `--versions`; pip takes the newest of all other packages."""
    if choice == "newest":
        return {}
    if choice == "lowest":
        return lowest
    pinned = re.findall(r"^(torch|triton)==(\S+)", (ROOT / "constraints.txt").read_text(), re.MULTILINE)
    return lowest | {name: version for name, version in pinned if name in lowest}


def find_mismatches(wanted, installed):
    """Describe each package that is missing or has another version. `2` equals `2.0.0` and `2.0.0+cpu`."""

    def normalize(name):
        return re.sub(r"[-_.]+", "-", name).lower()

    def release(version):
        return re.sub(r"(\.0)*(\+.*)?$", "", version)

    installed = {normalize(name): version for name, version in installed.items()}
    found = {name: installed.get(normalize(name), "nothing") for name in wanted}
    return [
        f"{name}: {found[name]} is installed, not {version}"
        for name, version in wanted.items()
        if release(found[name]) != release(version)
    ]


def copy_sources(target):
    """Copy what a wheel is built from, so that no stale `build/` or `.egg-info` of the checkout gets into it."""
    for name in SOURCE_FOLDERS:
        shutil.copytree(ROOT / name, target / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in SOURCES:
        shutil.copy(ROOT / name, target)


def variables(environment):
    """Return the variables of a shell in which this environment is active, and the checkout can't be imported."""
    removed = ("PYTHONPATH", "PYTHONDONTWRITEBYTECODE", "QUORATE_DATA")
    kept = {name: value for name, value in os.environ.items() if name not in removed}
    return kept | {"PATH": f"{environment / 'bin'}{os.pathsep}{os.environ['PATH']}", "OMP_NUM_THREADS": "1"}


def pip(environment, *arguments):
    """Run an environment's pip, and return its output."""
    command = [environment / "bin/python", "-m", "pip", "--disable-pip-version-check", *arguments]
    done = subprocess.run(command, cwd=environment, env=variables(environment), capture_output=True, text=True)
    if done.returncode:
        raise SystemExit(f"{done.stdout[-3000:]}{done.stderr[-3000:]}error: pip {arguments[0]} has failed")
    return done.stdout


def install(environment, wheel, extras, versions):
    """Install the wheel with exactly these versions, and check that they are the installed ones."""
    pins = [f"{name}=={version}" for name, version in versions.items()]
    target = f"{wheel}[{','.join(extras)}]".removesuffix("[]")
    pip(environment, "install", "--no-compile", *pins, target)
    installed = {each["name"]: each["version"] for each in json.loads(pip(environment, "list", "--format=json"))}
    if mismatches := find_mismatches(versions, installed):
        raise SystemExit("\n".join(f"error: {each}" for each in mismatches))
    print(
        f"installed in {environment.name}: {' '.join(pins) or 'the newest versions'}; torch is {installed['torch']}",
        flush=True,
    )


def derive_environment(main, name):
    """Create an environment beside `main` that takes from it the packages that it lacks, and return its folder."""
    environment = main.with_name(name)
    venv.create(environment, symlinks=True)
    (packages,) = main.glob("lib/python*/site-packages")
    (environment / packages.relative_to(main) / "main.pth").write_text(f"{packages}\n")
    return environment


def create_environments(folder, project, choice):
    """Create `main`, with all extras that can share an environment, and `flower` and `trainer` on top of it."""
    from quorate.core.library_versions import OLDEST_FOR_TRAINER

    main = folder / "main"
    extras = project["optional-dependencies"]
    for name in ("source", "wheel", "main", *OWN_ENVIRONMENTS):
        shutil.rmtree(folder / name, ignore_errors=True)
    venv.create(main, with_pip=True, symlinks=True)
    copy_sources(folder / "source")
    pip(main, "wheel", "--no-deps", "--wheel-dir", folder / "wheel", folder / "source")
    (wheel,) = (folder / "wheel").iterdir()

    shared = [name for name in extras if name not in (*TOOLS, "flower")]
    requirements = [*project["dependencies"], *(each for name in shared for each in extras[name])]
    install(main, wheel, shared, choose_versions(lowest_versions(requirements), choice))

    install(derive_environment(main, "trainer"), wheel, [], choose_versions(OLDEST_FOR_TRAINER, choice))

    flower = derive_environment(main, "flower")
    install(flower, wheel, ["flower"], choose_versions(lowest_versions(extras["flower"]), choice))
    pip(flower, "install", "--no-compile", "--no-deps", "--ignore-installed", wheel)  # for its own `quorate` command


def quickstart_script():
    """Return the manual's first files and commands as a shell script, with the first run in place of `make demo`."""
    from tests.docs.pages import File, session

    lines = []
    pages = [(ROOT / "docs" / each).read_text() for each in ("speed-up/first-run.md", "compare/recipe.md")]
    tables = (ROOT / "docs/tables.md").read_text().partition("## Train on a table\n")[2]
    for step in session("".join(pages) + tables.partition("\n## ")[0]):
        if isinstance(step, File):
            lines.append(f"cat > {step.name} <<'END'\n{step.text}END")
        elif step.text == "make demo":
            lines.append("quorate run first_run --out first\ntest -s first/report.html")
        elif step.text.startswith("torchrun "):  # an environment that borrows torch lacks this command
            lines.append(step.text.replace("torchrun", "python -m torch.distributed.run", 1))
        elif not step.text.endswith("/activate") and not step.text.startswith("pip "):
            lines.append(step.text)
    return "\n".join(lines)


def run_job(folder, name, script):
    """Run a shell script in an empty folder, print its outcome, and return whether it has passed."""
    work, log, started = folder / "jobs" / name, folder / "jobs" / f"{name}.log", time.monotonic()
    shutil.rmtree(work, ignore_errors=True)
    work.mkdir(parents=True)
    env = variables(folder / (name if name in OWN_ENVIRONMENTS else "main")) | {"TESTS": str(ROOT / "tests")}
    with log.open("w") as output:
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        shell = subprocess.Popen(["bash", "-euxc", script], cwd=work, env=env, start_new_session=True, **streams)
    try:
        with suppress(subprocess.TimeoutExpired):
            shell.wait(TIMEOUT)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)  # also what a failed job has left running
    passed = shell.wait() == 0
    details = "" if passed else f", see {log}:\n{log.read_text()[-3000:]}"
    print(f"{'passed' if passed else 'FAILED'} {name} ({time.monotonic() - started:.0f} s){details}", flush=True)
    return passed


def main():
    sys.path.insert(0, str(ROOT))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="where environments and runs are written")
    parser.add_argument("jobs", nargs="*", help="run only these, in the environments of an earlier call")
    parser.add_argument("--versions", choices=("lowest", "pinned-torch", "newest"), default="lowest")
    arguments = parser.parse_args()
    folder, project = arguments.folder.resolve(), tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    scripts = {"quickstart": quickstart_script()} | {path.stem: path.read_text() for path in sorted(JOBS.glob("*.sh"))}
    if missing := set(project["optional-dependencies"]) - {*scripts, *TOOLS}:
        raise SystemExit(f"error: these extras have no script in {JOBS}: {', '.join(sorted(missing))}")
    if unknown := set(arguments.jobs) - set(scripts):
        parser.error(f"unknown jobs: {', '.join(sorted(unknown))}; there are {', '.join(scripts)}")
    if not arguments.jobs:
        create_environments(folder, project, arguments.versions)
    with ThreadPoolExecutor(2) as pool:
        passed = list(pool.map(lambda name: run_job(folder, name, scripts[name]), arguments.jobs or scripts))
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
