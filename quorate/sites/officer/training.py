"""The report page on one training run, for a site's data protection officer."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from markupsafe import Markup

from quorate.core import units
from quorate.core.files import quote_path
from quorate.runs.federation.checks.expected_privacy import strength
from quorate.runs.report import officer_page as page
from quorate.runs.report.officer_page import number
from quorate.sites.disclosure.exit_gate import DERIVABLE, OPENED, OWN_NOISE, SECURE_AGGREGATION, SERVER_NOISE
from quorate.sites.home.costs import server_adds_noise
from quorate.sites.home.promise import PROMISE, WITH_BUDGET
from quorate.sites.home.request import read_request
from quorate.sites.officer.exposure import describe_uncovered
from quorate.sites.officer.processing import AUDIT, Processing
from quorate.sites.officer.site_sections import Subject, describe_message_kind, render_message_summary, who_refused
from quorate.tasks.common.properties import find_properties

_PARTIES = {"server": "The server", "network": "Whoever watches the network", "other clients": "The other sites"}
_ROWS_SENT = (
    "This site's rows were sent to the server, encrypted, so that it could check the training. The server keeps them"
    " with the run. It can read them, and this site's updates, if the site that holds the keys helps it."
)
_NO_NOISE = "No. Nothing limits what the model may reveal about a single row."
_LISTED = 100  # messages that are printed; the file beside the page holds all
_GUESSING = 0.5  # share of right answers about membership
_MEMORY = (
    "a pseudonym of each person, with its key, codes of their numeric values, and the studies and categories that"
    " they were counted in, so that two studies can't single anybody out. These are personal data. They never leave"
    " this site"
)


def training_page(subject: Subject, found: Processing, reference: str) -> str:
    """Render the HTML report page on one training run.

    Args:
        reference: sentence that says where all messages are listed.
    """
    training = found.training
    request = dict(read_request(subject.site, training))
    promise = request.pop(PROMISE, "")
    if WITH_BUDGET in promise:  # the budget may have been set during the run
        promise = f"{promise} {describe_uncovered(found)}"
    in_short = (_outcome(found), _summary(found), promise or subject._describe_promise())
    parts = [page.section("In short", *map(page.paragraph, in_short))]
    parts += [subject.gaps(), subject.responsibility(training.purpose or "none is stated")]
    parts.append(page.section("What was requested", page.table((), list(request.items()), "facts")))
    if found.took_part:
        parts += [
            _data_section(found),
            _sent_messages_section(found, reference),
            _readers_section(found),
            _protection_section(subject, found),
            _stored_data_section(found),
            _impact_assessment_section(subject),
        ]
    lead = f"Record of processing at {subject.name}"
    return page.page(f"Training “{training.name}”", lead, parts, _annex(found))


def _outcome(found: Processing) -> str:
    """Return sentences that say whether the site took part in the training run, and how it ended."""
    training = found.training
    if not found.took_part:
        if training.state == "refused":
            return f"This site did not take part. {who_refused(found)}: {page.strip_recipe_details(training.why)}."
        waits = {
            "asked": "A person at this site has to decide.",
            "accepted": "It has been accepted.",
            "cancelled": "The server has cancelled it.",
        }
        return f"This training has not begun at this site. {waits.get(training.state, 'Nobody has decided yet.')}"
    when = page.period(training.started, found.end)
    sent = "It has sent nothing that it learnt."
    if found.has_sent_updates:
        sent = "Until then, it has sent messages that were computed from its data."
    ends = {
        "ended": f"It has ended{': ' if training.why else ''}{training.why}.",
        "failed": f"This site's part failed: {page.strip_recipe_details(training.details or training.why)}. {sent}",
        "cancelled": "Later, the server has cancelled it.",
        "refused": f"Later, it was stopped here: {page.strip_recipe_details(training.why)}.",
    }
    return (
        f"This site took part in this training: {when}. {ends.get(training.state, 'The training has not ended yet.')}"
    )


def _summary(found: Processing) -> str:
    """Return sentences that summarize how the site's data was used."""
    if not found.took_part:
        told = " The server was told the reason above." if found.training.state == "refused" else ""
        return f"No training with the data of this site has taken place.{told}"
    rows = found.training.rows
    data = "its data" if rows is None else number(rows, "row")
    if found.updates:
        sentences = [f"A computer at this site learnt from {data}."]
    elif found.has_sent_updates:
        sentences = [f"A computer at this site sent figures about {data}, and no update of a model."]
    else:
        sentences = ["No update and no statistic is recorded as sent."]
    if found.has_sent_rows:
        sentences.append(_ROWS_SENT)
    if found.has_custom_code:
        sentences.append("The recipe has custom code: only a review of that code shows what it has sent.")
    elif not found.has_sent_rows:
        sentences.append("The rows themselves were not sent.")
    if found.has_sent_updates:
        sentences.append(
            "What was sent, and any model made from it, can still reveal something about people; this page names the"
            " measures against that, and their limits."
        )
    return " ".join(sentences)


def _data_section(found: Processing) -> str:
    """Render the section on the rows, people, columns and files that the training run used."""
    training = found.training
    has_sequences = training.has_sequences or find_properties(training.task, None).has_sequences
    people = "not counted: the rules name no column that tells people apart (person)"
    use = "trained on" if found.updates else "selected"
    rows = [
        ("Kind of task", training.task),
        (
            f"Sequences of text that were {use}" if has_sequences else f"Rows that were {use}",
            units.count(training.rows),
        ),
        ("People", people if training.people is None else units.count(training.people)),
        ("Columns that the task could read", ", ".join(training.columns) or "none were recorded"),
    ]
    counted = [each["people"] for each in found.messages if each.get("people")]
    if counted:
        rows.insert(
            3, (f"Fewest {'rows' if training.people is None else 'people'} behind a message", units.count(min(counted)))
        )
    rows += [("Columns that were held back", ", ".join(training.withheld))] if training.withheld else []
    rows += [("Pretrained model", each) for each in training.models]
    rows += [("File", f"{name}\nfingerprint: {digest or 'not computed'}") for name, digest in training.files.items()]
    note = "This was recorded when the data were read. Rows that only test the model are not among those trained on."
    if not training.accounted:
        note = (
            f"All rows and people were counted when the training was accepted ({page.day_and_time(training.decided)})."
        )
    return page.section("Data that were used", page.table((), rows, "facts"), page.paragraph(note))


def _sent_messages_section(found: Processing, reference: str) -> str:
    """Render the section "What left this site"."""
    told = "when this site is connected, with which version; how many rows it has; why it refuses a training or fails"
    if found.training.reads_table or find_properties(found.training.task, None).reads_table:
        told += "; which columns it has, and which of them differ from those of others"
        if not _has_features(found):
            told += "; of columns with few different values, the frequent ones"
    return page.section(
        "What left this site",
        render_message_summary(found.messages),
        page.paragraph(reference if found.messages else ""),
        page.paragraph(f"Besides, the server is told: {told}."),
    )


def _has_features(found: Processing) -> bool:
    """Return whether the recipe specified how columns are encoded, so that the sites sent no counts to agree on it."""
    return not any(each.get("kind") in ("columns", "counts") for each in found.messages)


def _readers_section(found: Processing) -> str:
    """Render the section "Who could read what"."""
    rows = [
        (_PARTIES.get(who, who.capitalize()), page.strip_recipe_details(what))
        for who, what in found.training.readers.items()
    ]
    note = "This is what the recipe allows. Here, a client is a site that takes part, and a sample is a row."
    return page.section("Who could read what", page.table(("Who", "What"), rows), page.paragraph(note))


def _protection_section(subject: Subject, found: Processing) -> str:
    """Render the section "Measures that protect people"."""
    training = found.training
    decided = training.approver or "the site's rules"
    rows = [
        ("Encrypted connections", "Yes. Nobody on the way can read or change a message (TLS with certificates)."),
        *_update_protection_rows(found, subject.compute_epsilon(training.id)),
        *_statistics_protection_rows(found),
        ("Control by this site", f"Accepted by {decided} on {page.day_and_time(training.decided)}."),
        ("Software", f"Quorate {training.quorate}" if training.quorate else "Quorate; the version was not recorded"),
    ]
    return page.section(
        "Measures that protect people",
        page.table((), rows, "facts"),
        Markup("<h3>Promised and measured</h3>"),
        *_audit_results(subject.site.setup.data, found),
        Markup("<h3>Limits of this site</h3>"),
        subject.limits(),
    )


def _update_protection_rows(found: Processing, epsilon: float | None) -> Iterator[tuple[str, str]]:
    """Yield table rows on how updates were protected, from the exit gate's records, or for version 0.3 the recipe."""
    if not found.updates:
        return
    privacy = found.privacy
    if privacy is None:
        yield "Protection of updates", "unknown: the recipe of this training can't be read"
        return
    yield (
        "Secure aggregation",
        f"Yes. The server can read only the sum of the updates of at least {privacy.min_clients} sites, unless other"
        " sites help it."
        if found.is_masked
        else "No. The server could read this site's updates, and may have reconstructed data from them.",
    )
    if found.count_protected(OPENED):
        yield "Auditor", "Yes. An auditor with a copy of this site's data can read its updates, and check them."
    if found.has_sent_rows:
        yield "Encrypted rows", _ROWS_SENT
    by_server = server_adds_noise(privacy)
    by_site = bool(privacy.example_noise_multiplier or (privacy.noise_multiplier and not by_server))
    if found.is_recorded:
        by_site, by_server = (found.count_protected(each) > 0 for each in (OWN_NOISE, SERVER_NOISE))
    noisy = []
    if by_site:
        what = "what it learnt from each row" if privacy.example_noise_multiplier else "its updates"
        noisy.append(f"This site has mixed noise into {what}.")
    if by_server:
        noisy.append("The server adds noise to the sum of the updates: it has to be trusted with that.")
    if noisy and epsilon is not None:
        noisy.append(f"Epsilon is at most {epsilon:.3g}: {strength(epsilon).partition(';')[0]}.")
        noisy.append(_describe_privacy_unit(found, bool(privacy.example_noise_multiplier)))
        noisy.append(describe_uncovered(found))
    yield "Differential privacy", " ".join(noisy).strip() or _NO_NOISE


def _statistics_protection_rows(found: Processing) -> Iterator[tuple[str, str]]:
    """Yield table rows on how the site's statistics were protected, if it has sent any."""
    if not found.statistics:
        return
    if any(DERIVABLE in each.get("content", "") for each in found.statistics):
        sums = "Sums were masked, but the server can derive this site's own from them, as the rule site_sums allows."
    elif found.has_revealed_sums:
        sums = "The server could read this site's own sums."
    elif any(SECURE_AGGREGATION in each.get("protection", ()) for each in found.statistics):
        sites = "several" if found.privacy is None else f"at least {found.privacy.min_clients}"
        sums = f"Sums were masked (secure aggregation): the server can read only the total of {sites} sites."
    else:
        sums = "No sums were sent."
    yield "Statistics", f"{sums} “What left this site” says which figures about this site alone the server reads."
    yield "Noise on statistics", "No. A server that chooses its questions may learn about a row."


def _describe_privacy_unit(found: Processing, of_examples: bool) -> str:
    """Return a sentence that says whether the epsilon holds for the whole site, each person, or each row."""
    if not of_examples:
        return "It holds for this site's data as a whole, compared with leaving them out."
    if found.training.people is not None and found.training.accounted:
        return "It holds for each person, with all of this person's rows."
    return "It holds for each row. For a person with several rows, it is larger."


def _audit_results(data: str, found: Processing) -> Iterator[str]:
    """Yield HTML for a leakage audit's results, or else for the command that runs one on the data folder `data`."""
    if found.measured is None:
        yield page.paragraph(
            "Nobody has measured yet what the trained model reveals."
            + (" This command does, on this machine; afterwards, create this page again:" if found.model else "")
        )
        if found.model is not None and found.folder is not None:
            given = f" --data {quote_path(data)}" if data else ""
            yield page.commands(
                [
                    f"quorate audit {quote_path(found.model.absolute())}{given} --out"
                    f" {quote_path(found.folder.absolute() / AUDIT)}"
                ]
            )
        return
    rows = [("By guessing", _percent(_GUESSING))]
    for each in found.measured.bounds:
        if each["kind"] == "attack":
            rows.append(("Measured, by the best attack that was tried", _percent(each["value"], each)))
        elif each["kind"] == "upper bound":
            rows.append((f"Promised ({each['name']}): at most", _percent(each["value"])))
    yield page.paragraph(
        "Suppose somebody has the trained model, and wants to know whether a certain row was used to train it. This is"
        " how often the answer is right:"
    )
    yield page.table((), rows, "facts")
    leaks = "; ".join(f"{party}: {target}" for party, target in found.measured.leaks)
    yield page.paragraph(
        f"The measurement repeated the training with this site's data. Better than by guessing, it recovered: {leaks}."
        if leaks
        else "No other attack was better than guessing. Stronger ones may exist."
    )


def _percent(share: float, interval: Mapping[str, float] | None = None) -> str:
    """Format a fraction as a percentage, with its confidence interval if there is one."""
    text = f"{100 * share:.0f} %"
    if interval is None or interval.get("low") is None or interval.get("high") is None:
        return text
    return f"{text} (between {100 * interval['low']:.0f} and {100 * interval['high']:.0f} %)"


def _stored_data_section(found: Processing) -> str:
    """Render the section "What is still stored"."""
    here = f"its folder was not recorded: look for folders with long names in {found.home.absolute()}"
    kept = ["the state of the run"]
    at_server = ["the record of the run"]
    at_others = "nothing that this site has learnt"
    if found.statistics:
        kept.append("the last query")
        at_server.append("the statistics, with any figures about this site")
        at_others = "the last query, which may hold the model"
    if found.updates:
        kept.append("the last update")
        at_server.append("the model, and its earlier versions")
        at_others = "the model"
    if found.model is not None:
        kept.append("the model")
    if found.has_sent_rows:
        at_server.append("this site's rows, encrypted")
        at_others += "; the site that holds the keys also has the key to the encrypted rows"
    if found.folder is not None:
        here = f"{found.folder.absolute()}\n{', '.join(kept)}"
    elif found.training.run:
        here = "only the site's records: the folder of the run has been deleted"
    rows = [
        ("At this site", here),
        ("At the server", f"{'; '.join(at_server)} (folder runs/{found.training.name} of its queue)"),
        ("At the other sites", at_others),
    ]
    memory = found.home.absolute() / "people"
    if memory.exists():
        rows.insert(1, ("At this site, for all trainings", f"{memory}\n{_MEMORY}"))
    note = "Nothing is deleted automatically. People have to carry out the entry “What is kept, and for how long”."
    return page.section("What is still stored", page.table((), rows, "facts"), page.paragraph(note))


def _impact_assessment_section(subject: Subject) -> str:
    """Render the section that says where this page has what a data protection impact assessment needs."""
    rows = [
        ("Description of the processing", "all sections above"),
        ("Necessity and proportionality", subject.find_statement("necessity")),
        (
            "Risks for people",
            "for you to assess. “Who could read what” and “Promised and measured” say what could become known.",
        ),
        ("Measures against the risks", "“Measures that protect people”"),
    ]
    intro = "If you have to write one (Article 35(7) GDPR), this page contains:"
    return page.section("For a data protection impact assessment", page.paragraph(intro), page.table((), rows, "facts"))


def _annex(found: Processing) -> str:
    """Render the HTML annex that lists the messages sent by the site; empty if there are none."""
    rows = [
        (
            page.day_and_time(str(each.get("time", ""))),
            str(each.get("round", "")),
            describe_message_kind(each).partition(":")[0],
            units.count(int(str(each.get("bytes", 0)))),
            str(each.get("sha256", "")),
        )
        for each in found.messages[:_LISTED]
    ]
    if not rows:
        return ""
    more = len(found.messages) - len(rows)
    note = page.paragraph(f"{number(more, 'more message')} in the file beside this page." if more else "")
    heads = ("When", "Round", "Kind", "Bytes", "Fingerprint")
    inner = page.section("Annex: messages that left this site", page.table(heads, rows, "small"), note)
    return Markup('<div class="annex">{}</div>').format(Markup(inner))
