"""Runs a study in each of the three ways. The sites are called `site-0` and so on."""

import asyncio
import warnings

import pytest
import tomli_w

import quorate
from quorate.core.errors import QuorateWarning
from quorate.runs.federation import common_task
from quorate.runs.federation.client import run_client
from quorate.runs.recipe.recipe import resolve
from quorate.runs.report.page import write_report
from quorate.statistics.results import read_study
from tests.engines.federation_lab import create_identities, lab
from tests.sites.disclosure.federation import FILE, Federation


def complete(tables, rows, file=FILE):
    """Return a whole recipe."""
    task = {"name": "table", "file": file, **tables["task"]}
    program = {"name": "regression", **tables.get("program", {})}
    return {**tables, "workers": rows.site.nunique(), "task": task, "program": program}


def list_tables(rows):
    return [own.drop(columns="site").to_csv(index=False) for _, own in rows.groupby("site")]


def write_sites(folder, rows):
    for number, text in enumerate(list_tables(rows)):
        (folder / f"site-{number}").mkdir(parents=True, exist_ok=True)
        (folder / f"site-{number}" / FILE).write_text(text)


def simulate(folder, rows, tables, has_report=False):
    write_sites(folder, rows)
    with warnings.catch_warnings(), pytest.MonkeyPatch.context() as patch:
        warnings.simplefilter("ignore", QuorateWarning)
        patch.setattr("quorate.runs.run_folder.write_report", write_report if has_report else lambda *paths: None)
        quorate.run(complete(tables, rows, f"site-*/{FILE}"), data=folder, out=folder / "run")
    return read_study(folder / "run")


def join(folder, rows, tables):
    """Run server and clients over gRPC. These sites are called `c0` and so on."""
    write_sites(folder, rows)
    recipe = resolve(complete(tables, rows), "study", folder)

    async def main():
        async with lab(folder, recipe, create_identities(folder, recipe.workers), data=folder) as it:
            clients = [
                run_client(it.identity(n), recipe, folder / f"{n}", data=folder / f"site-{n}", log=it.log.append)
                for n in range(recipe.workers)
            ]
            await asyncio.gather(it.server, *clients)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(common_task, "_PAUSE", 0.02)
        asyncio.run(asyncio.wait_for(main(), 120))
    return read_study(folder / "run")


def offer(federation, rows, tables):
    """Return the outcome of a study at sites with rules."""
    return federation.run_with_true_values(
        tomli_w.dumps(complete(tables, rows) | {"privacy": {"secure_aggregation": True}})
    )


def attend(folder, rows, tables, **rules):
    outcome = offer(Federation(folder, list_tables(rows), **rules), rows, tables)
    assert outcome.state == "finished", outcome.why
    return outcome.study
