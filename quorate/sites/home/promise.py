"""The two promises of a site, in the words that its start, its page, its approvals and its reports share."""

from __future__ import annotations

from pathlib import Path

from quorate.core.errors import QuorateError
from quorate.core.log import Problem
from quorate.sites.home.rules import Rules, load
from quorate.sites.home.site import Site

PROMISE = "What protects people"
"""The title under which a request records the promise."""
WITH_BUDGET = (
    "With an epsilon budget, all that leaves a site has differential privacy within that budget, except its numbers of"
    " rows, its columns' names and types, and its refusals and errors."
)
WITHOUT_BUDGET = (
    "Without an epsilon budget, a site sends only what its operator or its rules have allowed, and only as totals over"
    " its rows. The site's checks prevent accidental disclosures, but not deliberate ones, so the site must trust the"
    " analyst."
)
_UNATTENDED = (
    'With `approve = "rules"`, runs start that nobody here has read, and their results can reveal a person. Either set'
    ' `approve = "ask"` and approve each run or analysis plan, or set a budget with `epsilon_total`.'
)


def describe_promise(rules: Rules) -> str:
    """Return the promise that holds, and the rules that weaken it; a `Problem` if there is no budget and no review."""
    if rules.limits_epsilon:
        sentences = [f"This site has {rules.epsilon_rule}.", WITH_BUDGET]
        if rules.trust_server_noise:
            sentences.append(
                "If a recipe leaves the noise to the server, the server reads updates or their sum, and the loss,"
                " without noise; `trust_server_noise = false` refuses such recipes."
            )
        sentences.append("Distributed noise relies on the other sites to add their parts.")
        if rules.exact_counts:
            sentences.append(f"Rows may be counted exactly by {', '.join(rules.exact_counts)} (`exact_counts`).")
        if not rules.person:
            sentences.append("Without the rule `person`, each row counts as a person.")
    else:
        sentences = ["This site has no epsilon budget.", WITHOUT_BUDGET]
    if rules.encrypted_rows:
        sentences.append("The rows themselves may also leave, encrypted (`encrypted_rows`).")
    if rules.auditors:
        sentences.append("The `auditors` can read this site's own updates.")
    if rules.code:
        sentences.append("The allowed `code` can bypass all this.")
    if rules.approve == "rules" and not rules.limits_epsilon:
        return Problem(" ".join([*sentences, _UNATTENDED]))
    return " ".join(sentences)


def read_promise(site: Site) -> str:
    """Return the promise of a site's current rules; "" if they can't be read."""
    if not site.setup.rules:
        return ""
    try:
        return describe_promise(load(Path(site.setup.rules)))
    except (QuorateError, OSError):
        return ""
