"""The engine that starts one rank on each of several machines over ssh; see `quorate.engines.hosts`."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from secrets import token_hex
from typing import Any

from quorate.core.errors import QuorateError, RecipeError, RunError
from quorate.core.files import quote_path
from quorate.core.stop_signals import handle_signals
from quorate.engines.hosts import cluster
from quorate.engines.hosts.kept_run import NAME
from quorate.runs import hosts_note, run_folder
from quorate.runs.engines import Engine
from quorate.runs.hosts_note import HostsNote
from quorate.runs.open_run import Log
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recorder import Progress
from quorate.runs.trackers.selection import track_run


class Hosts(Engine):
    """Starts a run on other machines, and copies its folder from the first one.

    Args:
        names: ssh host names of the machines; `localhost` is this machine.
    """

    def __init__(self, names: Sequence[str] = ()) -> None:
        """Store the names of the machines on which ranks are started over ssh."""
        self.names = tuple(names)

    def with_options(self, hosts: str | None = None, **given: Any) -> Hosts:
        """Return the engine for machines whose names are separated by commas."""
        super().with_options(**given)
        return Hosts([each.strip() for each in (hosts or "").split(",") if each.strip()])

    def run_remotely(
        self, recipe: Recipe, out: Path | None, data: Path | None, progress: Progress | None, log: Log
    ) -> dict[str, Any]:
        """Train on the named machines over ssh, copy the run folder back, and return the result."""
        if not self.names:
            raise RecipeError("the engine `hosts` needs a list of machines", "--hosts office1,office2")
        folder = run_folder.reserve_folder(out, recipe.name)
        stem = re.sub(r"[^\w.-]+", "_", folder.resolve().name, flags=re.ASCII).lstrip(".-")[:80]
        note = HostsNote(f"{stem or 'run'}-{token_hex(4)}", self.names)
        asked = {"name": recipe.name, "recipe": recipe.to_toml(), "folder": str(recipe.folder.resolve())}
        with handle_signals(), cluster.connect_hosts(self.names, log) as hosts:
            for host in hosts:
                host.open_run(note.name)
            with _hold_remote_run_folder(folder, note, hosts):
                _train(hosts, asked, folder, note, data, progress, log)
                return _finish(hosts, folder, log)

    def resume(self, folder: Path, data: Path | None, progress: Progress | None, log: Log) -> dict[str, Any]:
        """Resume a run that is stored on the remote machines, or copy it here if it has finished.

        Args:
            folder: the run's local folder, or a new folder with the name under which the machines store the run.

        Raises:
            RunError: if they have no such run, or it is still running.
        """
        before = hosts_note.read_note(folder)
        if before is None and (folder / "run.json").exists():
            raise RunError(f"`{folder}` was not started with --hosts", "leave out --hosts")
        note = HostsNote(folder.name if before is None else before.name, self.names)
        with handle_signals(), cluster.connect_hosts(self.names, log) as hosts:
            kept = [host.open_run(note.name if NAME.fullmatch(note.name) else "_") for host in hosts]
            _require_stopped(note, kept)
            if before is None:
                run_folder.reserve_folder(folder, note.name)
            with _hold_remote_run_folder(folder, note, hosts):
                if finished := [host for host, each in zip(hosts, kept, strict=True) if each["finished"]]:
                    finished[0].fetch(folder)
                else:
                    _train(hosts, {"recipe": None}, folder, note, data, progress, log)
                return _finish(hosts, folder, log)


def _require_stopped(note: HostsNote, kept: Sequence[Mapping[str, Any]]) -> None:
    """Refuse to resume a run that is stored on none of the machines, or whose workers are still running."""
    if running := sorted({worker for each in kept for worker in each["running"]}):
        raise RunError(
            f"the run `{note.name}` is still running: {', '.join(running)}",
            "wait until it ends, or `kill` these processes, which then write a checkpoint; then type this command"
            " again",
        )
    names = sorted({name for each in kept for name in each["runs"]})
    if note.name not in names:
        raise RunError(
            f"no run `{note.name}` is stored on {', '.join(note.hosts)}; stored runs: {', '.join(names) or 'none'}",
            f"quorate resume NAME --hosts {','.join(note.hosts)}" if names else "begin it again, in another folder",
        )


def _train(
    hosts: Sequence[cluster.Host],
    asked: Mapping[str, str | None],
    folder: Path,
    note: HostsNote,
    data: Path | None,
    progress: Progress | None,
    log: Log,
) -> None:
    """Run one worker on each host until the run ends; ignore errors that occur after the result was recorded."""
    where = ", ".join(f"{host.name} ({host.facts['address']})" for host in hosts)
    log(f"starting one worker on each of {where}")
    log(f"if this machine is lost, continue from any other: quorate resume {note.name} --hosts {','.join(note.hosts)}")
    asked = {**asked, "data": None if data is None else str(data.resolve())}
    try:
        cluster.run(hosts, asked, folder, lambda steps: progress(steps, {}) if progress is not None else None, log)
    except (KeyboardInterrupt, RunError) as error:
        if not (folder / "run.json").exists() or run_folder.read(folder)["result"] is None:
            raise
        if isinstance(error, RunError):  # of a worker without which the others have finished
            log(error.problem)


def _finish(hosts: Sequence[cluster.Host], folder: Path, log: Log) -> dict[str, Any]:
    """Delete a finished run from the remote machines once its result is copied here, and return the result."""
    result = run_folder.recorded_result(folder) | {"run": str(folder)}
    run_folder.update(folder, {"result": result})
    for host in hosts:
        try:
            for path in host.remove_run([each.name for each in folder.glob("*.safetensors")]):
                log(f"`{host.name}` keeps its part of the model: {path}")
        except RunError as error:
            log(f"{error.problem}; run `{_removal_command(host)}` on that machine to remove the rest of the run")
    (folder / run_folder.HOSTS_NOTE).unlink()
    return result


@contextmanager
def _hold_remote_run_folder(folder: Path, note: HostsNote, hosts: Sequence[cluster.Host]) -> Iterator[None]:
    """Lock the local run folder and note in it which hosts store the run; on failure, fetch the checkpoints."""
    with run_folder.lock_folder(folder), track_run(folder):
        note.write(folder)
        try:
            yield
        except (KeyboardInterrupt, SystemExit, RunError) as error:
            is_here = hosts[0].facts.get("fetched", False)
            if is_here and not (folder / "run.json").exists():  # it has not begun: the folder can be used again
                (folder / run_folder.HOSTS_NOTE).unlink()
                (folder / "lock").unlink()
                raise
            if is_here:
                with suppress(QuorateError):  # then `quorate resume` continues on the machines
                    _fetch_checkpoints(hosts, folder, note)
                error.add_note(run_folder.describe_stopped_run(folder))
            if is_here and not any((folder / "checkpoints").glob("step-*")):  # the machines keep nothing either
                (folder / run_folder.HOSTS_NOTE).unlink()
            else:
                error.add_note(
                    f"`quorate resume {quote_path(folder)} --hosts {','.join(note.hosts)}` continues the run on these"
                    " machines"
                )
                error.add_note(f"on each machine, `{_removal_command(hosts[0])}` removes its files of the run")
            raise


def _fetch_checkpoints(hosts: Sequence[cluster.Host], folder: Path, note: HostsNote) -> None:
    """Copy all ranks' checkpoints here so that the run can resume locally, unless parties hold their own columns."""
    if not run_folder.read_run_recipe(folder).plan(len(hosts)).by_columns:
        for host in hosts[1:]:
            host.fetch(folder, "checkpoints/*")
        replace(note, copied=True).write(folder)


def _removal_command(host: cluster.Host) -> str:
    """Return the shell command that deletes the run folder kept on a host."""
    return f"rm -r {shlex.quote(host.facts['kept']['folder'])}"
