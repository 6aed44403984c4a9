"""What a site computes for a training: whether it may take part, and its part. Both run in processes of their own.

They leave their results in the site's home folder.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, replace
from pathlib import Path

from quorate.core.errors import QuorateError, RecipeError
from quorate.core.files import parsed_toml, sha256_of
from quorate.core.log import Problem, log_to_stderr
from quorate.core.version import VERSION
from quorate.engines.grpc.protocol import ReplyHeader
from quorate.network.identity.credentials import ClientIdentity
from quorate.network.signals import run_until_signal
from quorate.runs.federation.client import run_client
from quorate.runs.federation.home import private_home
from quorate.runs.recipe.readers import readers
from quorate.runs.recipe.recipe import Recipe, parse
from quorate.sites.officer import report as officer_report
from quorate.sites.site import violations
from quorate.sites.site.rules import Rules
from quorate.sites.site.site import Site, Training, now
from quorate.tasks.columns.counting import own_columns, shares
from quorate.tasks.columns.permission import restricted
from quorate.tasks.columns.tables import read_rows
from quorate.tasks.data import readable
from quorate.tasks.readers import recorded_files


@dataclass(frozen=True)
class Place:
    """Where a site has what a training needs.

    Args:
        bundle: the client's identity.
        home: its home folder.
        data: its data folder.
        code: the folder of its copies of code that may run; None: there are none.
    """

    bundle: Path
    home: Path
    data: Path
    code: Path | None = None

    @property
    def site(self) -> Site:
        """What the site keeps."""
        return Site(self.home)


def decide(place: Place, id: str, rules: Rules) -> None:
    """Decide whether a site takes part in a training, or has to ask a person, and store it."""
    site = place.site
    training = site.load(id)
    assert training is not None
    with private_home(place.home), readable():
        try:
            broken = _decide(place, rules, training)
        except QuorateError as error:
            broken = [violations.why_not(error)]
        training.decided = now()
        if broken:
            training.state, training.why, training.decided_by = "refused", "; ".join(broken)[:2000], "rules"
        elif rules.approve == "ask" and training.decided_by in ("", "rules"):
            training.state, training.why = "asked", ""
        else:
            training.state, training.why = "accepted", ""
            training.decided_by = training.decided_by or "rules"
        site.save(training)


def _decide(place: Place, rules: Rules, training: Training) -> list[str]:
    """Return which rules a training breaks, and note what it is about."""
    text = place.site.recipe(training.id).read_text(encoding="utf-8")
    whole = parsed_toml(text)
    if broken := list(violations.of_text(whole, rules, place.code)):
        return broken
    recipe = _recipe(place, text, training, rules)
    training.task, training.purpose = recipe.tables["task"]["name"], recipe.federation.purpose
    training.epsilon, training.readers = violations.epsilon_of(recipe), readers(recipe, recipe.workers)
    if broken := list(violations.of_recipe(recipe, rules, place.site.spent(training.id))):
        return broken
    with recorded_files() as files, restricted(rules.columns, rules.never) as unknown:
        training.rows, training.people, training.columns = _counted(recipe, rules, place.data)
        names = ", ".join(f"`{name}`" for name in unknown())
        training.warning = f"the rules name the column {names}, which its files don't have" if names else ""
    training.files = dict.fromkeys((str(Path(each).absolute()) for each in sorted(files)), "")
    return list(violations.of_data(training.rows, training.people, rules))


def _recipe(place: Place, text: str, training: Training, rules: Rules) -> Recipe:
    """Return a training's recipe with this site's own limits."""
    recipe = parse(text, training.name, place.code or place.home)
    limits = {"hours": rules.hours, "line": rules.line}
    return replace(recipe, federation=recipe.federation.model_copy(update=limits))


def _counted(recipe: Recipe, rules: Rules, data: Path) -> tuple[int, int | None, tuple[str, ...]]:
    """Return the numbers of rows and people in this site's data, and the columns of a table that may be used."""
    task = recipe.tables["task"]
    people = None
    if rules.person:
        if not task.get("file"):
            raise RecipeError(f"`person` counts people in tables, and the task `{task['name']}` reads none")
        with restricted((), ()):  # which may be none that leaves this site
            rows = read_rows(data, task["file"], task.get("sheet", ""), task.get("encoding", ""))
        people = rows.columns[rules.person].values.drop_nulls().n_unique()
    if ":" not in task["name"] and shares(task, recipe.folder):
        columns, _ = own_columns(task, recipe.folder, data)
        return len(next(iter(columns.values())).values) if columns else 0, people, tuple(columns)
    return len(recipe.task(data).train), people, tuple(violations.columns_of(task))


def train(place: Place, id: str, rules: Rules) -> None:
    """Take part in a training until its end, or a signal; see `take_part`."""
    run_until_signal(take_part(place, id, rules))


async def take_part(place: Place, id: str, rules: Rules) -> None:
    """Take part in a training until its end, and store how it has ended."""
    site = place.site
    training = site.load(id)
    assert training is not None

    def log(text: str) -> None:
        site.note(text, id)
        log_to_stderr(type(text)(f"{training.name}: {text}"))

    run = ""

    def sends(reply: ReplyHeader) -> None:
        nonlocal run
        facts = {"round": reply.round, "kind": reply.what, "bytes": reply.bytes, "sha256": reply.sha256}
        site.note_sent(id, **facts, numbers=dict(reply.numbers))
        if not run and (run := _newest_run(place.home, began)):
            training.run = run  # now, as nobody knows how this will end
            site.save(training)

    began = time.time()
    with private_home(place.home), readable(), restricted(rules.columns, rules.never):
        try:
            recipe = _recipe(place, site.recipe(id).read_text(encoding="utf-8"), training, rules)
            identity = ClientIdentity.load(place.bundle)
            training.files = {each: sha256_of(Path(each)) for each in training.files if Path(each).exists()}
            training.quorate = VERSION
            site.save(training)
            measures = await run_client(identity, recipe, place.home, data=place.data, log=log, sends=sends)
            training.measures, training.state, training.why = measures, "ended", ""
        except QuorateError as error:
            training.state, training.why = "failed", error.problem[:2000]
            log(Problem(f"this site's part has failed: {error.problem}"))
        training.ended = now()
        site.save(training)
        if site.sent_in(id):
            try:
                page, _ = officer_report.write(place.home, id, to=site.report(training))
                log(f"the data protection officer's report: {page}")
            except (QuorateError, OSError) as error:
                log(Problem(f"the data protection officer's report can't be written: {error}"))


def _newest_run(home: Path, since: float) -> str:
    """Return the folder of the run that has changed last, and not before a time; "" if there is none."""
    changed = {path.stat().st_mtime: path.name for path in home.glob("[0-9a-f]" * 32)}
    return changed[max(changed)] if changed and max(changed) >= since else ""
