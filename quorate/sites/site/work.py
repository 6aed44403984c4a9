"""A site's two jobs for a training run: deciding whether it may take part, and training.

Both run in their own processes, and leave their results in the site's home folder.
"""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from quorate.core.errors import QuorateError
from quorate.core.log import Problem, log_to_stderr
from quorate.core.version import VERSION
from quorate.engines.grpc.protocol import ReplyHeader
from quorate.federated.statistics import is_query, is_study_request
from quorate.network.identity.credentials import ClientIdentity
from quorate.network.signals import run_until_signal
from quorate.runs.federation.client import run_client
from quorate.runs.federation.common_task import is_settled
from quorate.runs.federation.home import private_home
from quorate.runs.recipe.recipe import Recipe
from quorate.sites.disclosure import violations
from quorate.sites.disclosure.exit_gate import SiteGate
from quorate.sites.disclosure.overlaps.guard import OverlapGuard
from quorate.sites.home.account import Account
from quorate.sites.home.place import Place as Place
from quorate.sites.home.plan_approvals import read_approval
from quorate.sites.home.request import describe_features
from quorate.sites.home.rules import Rules
from quorate.sites.home.site import MASKS, STATISTICS, Site, Training, now
from quorate.sites.home.usage import Usage
from quorate.sites.officer import report as officer_report
from quorate.sites.site.admission import LONGEST_REASON, Attempt, check_data, record_data
from quorate.tasks.data_gate import DataGate

if TYPE_CHECKING:
    from quorate.tasks.columns.shared import SharedColumn

COLUMNS = "columns"
"""Kind of the message by which a site describes its columns before a training."""


def decide(place: Place, id: str, rules: Rules) -> None:
    """Check a training run against the site's rules and data.

    The run is saved as accepted, refused, or awaiting approval.
    """
    training = place.site.load(id)
    assert training is not None
    training.approved_by, training.why, training.details, training.warning = training.approver, "", "", ""
    with private_home(place.home):
        with Attempt(place, rules, training) as attempt:
            if (admitted := attempt.admit()) is not None:
                check_data(place, rules, training, *admitted)
                training.state, training.decided_by = "accepted", training.approved_by or "rules"
        if attempt.has_failed:
            if training.state == "failed":
                training.why = f"{violations.UNABLE}{training.why}"[:LONGEST_REASON]
            training.state, training.decided_by = "refused", "rules"
        if not (training.state == "accepted" and training.approved_by and training.decided):
            training.decided = now()
        latest = place.site.load(id)
        if latest is None or latest.state != "refused" or latest.can_be_checked_again:  # or a person was quicker
            place.site.save(training)
            approval = read_approval(place.home, training.plan) if training.plan else None
            if training.state == "asked" and approval is not None and approval.true_values is not None:
                training.state = "offered"  # a person has decided on its plan meanwhile
                place.site.save(training)


def train(place: Place, id: str, rules: Rules) -> None:
    """Take part in a training run until it ends or a signal arrives; see `take_part`."""
    run_until_signal(take_part(place, id, rules))


async def take_part(place: Place, id: str, rules: Rules) -> None:
    """Check the rules again, take part in a training run until it ends, and save its outcome."""
    training = place.site.load(id)
    assert training is not None
    record = _Recorder(place, rules, training)
    with private_home(place.home):
        with Attempt(place, rules, training) as attempt:
            if (admitted := attempt.admit()) is None:
                place.site.save(training)
                return
            (recipe, data), account, identity = admitted, place.open_account(), ClientIdentity.load(place.bundle)
            training.accounted, training.quorate, training.ended = True, VERSION, ""
            place.site.save(training)
            gate = record.create_gate(recipe, account, data)
            training.measures = await run_client(
                identity,
                recipe,
                place.home,
                data=place.data,
                log=record.log,
                sends=record.note_reply,
                gate=gate,
                device=rules.device,
                threads=rules.threads,
            )
            training.state, training.why, training.details = "ended", "", ""
        if attempt.has_failed:
            what = "its rules end this site's part" if training.state == "refused" else "this site's part has failed"
            if training.is_waiting:
                what = "interrupted"
            record.log(Problem(f"{what}: {training.details or training.why}"))
        training.ended = now()
        place.site.save(training)
        write_report(place, id)


def write_report(place: Place, id: str) -> None:
    """Write the data protection officer's report on a training run, if the site has sent any message for it."""
    training = place.site.load(id)
    if training is None or not place.site.has_sent(id):
        return
    try:
        with private_home(place.home):
            page, _ = officer_report.write(place.home, id, to=place.site.report(training))
        _log(place.site, training, f"the data protection officer's report: {page}")
    except (QuorateError, OSError) as error:
        _log(place.site, training, Problem(f"the data protection officer's report can't be written: {error}"))


def _log(site: Site, training: Training, text: str) -> None:
    """Write a line about a training run to the site's event log and to standard error."""
    site.note(text, training.id)
    log_to_stderr(type(text)(f"{training.name}: {text}"))


class _Recorder:
    """Records what the data gate and the exit gate let pass during a training run, before it is sent."""

    def __init__(self, place: Place, rules: Rules, training: Training) -> None:
        """Prepare to record the data that a site uses and the messages that it sends in a training run."""
        self._site, self._rules, self._training = place.site, rules, training
        self._began, self._knows_run = time.time(), False
        self._gate: SiteGate | None = None

    def log(self, text: str) -> None:
        """Add a line to the site's log."""
        _log(self._site, self._training, text)

    def create_gate(self, recipe: Recipe, account: Account, data: DataGate) -> SiteGate:
        """Return the training's exit gate, whose messages are recorded here."""

        def note_data(usage: Usage) -> None:
            """Add the usage of the site's data to the training's record, and save the record."""
            record_data(self._training, self._rules, data, usage)
            if self._gate is not None and not is_settled(recipe):
                self._training.request |= describe_features(self._gate.task_settings["features"], "Settled encoding")
            self._site.save(self._training)

        id = self._training.id
        queries = self._site.queries(id)
        overlaps = OverlapGuard(self._site, self._rules, self._training, recipe, data)
        self._gate = SiteGate(
            self._rules, recipe, id, account, data, self.log, note_data, self._note_columns, queries, overlaps
        )
        return self._gate

    def _note_columns(self, shared: Sequence[SharedColumn]) -> None:
        """Record the size and SHA-256 of the shared column descriptions as a sent message."""
        content = json.dumps([each.model_dump(mode="json", exclude_defaults=True) for each in shared]).encode()
        self._record_sent(
            round=0, kind=COLUMNS, bytes=len(content), sha256=hashlib.sha256(content).hexdigest(), numbers={}
        )

    def note_reply(self, reply: ReplyHeader) -> None:
        """Record a reply that has passed the exit gate."""
        kind = STATISTICS if is_query(reply.what) else MASKS if is_study_request(reply.what) else reply.what
        self._record_sent(
            round=reply.round, kind=kind, bytes=reply.bytes, sha256=reply.sha256, numbers=dict(reply.numbers)
        )
        if not self._knows_run and (run := _newest_run(self._site.home, self._began)):
            self._training.run, self._knows_run = run, True  # now, as nobody knows how this will end
            self._site.save(self._training)

    def _record_sent(self, **facts: object) -> None:
        """Append a message to the list of sent messages, with the people and protection that the exit gate found."""
        assert self._gate is not None
        passage = self._gate.last
        facts |= {"content": passage.content} if passage.content else {}
        self._site.note_sent(self._training.id, **facts, people=passage.people, protection=passage.protection)


def _newest_run(home: Path, since: float) -> str:
    """Return the name of the most recently modified run folder, if it changed at or after `since`; otherwise ""."""
    changed = {path.stat().st_mtime: path.name for path in home.glob("[0-9a-f]" * 32)}
    return changed[max(changed)] if changed and max(changed) >= since else ""
