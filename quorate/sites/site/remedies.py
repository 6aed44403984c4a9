"""What the analyst can do about a site's refusal.

An error's own hint is written for the site's operator, and may quote paths or data. These sentences are fixed, and are
chosen only by the reason that the server gets anyway.
"""

from __future__ import annotations

import re

from quorate.sites.disclosure.violations import UNABLE

_NOISE = "use more noise, fewer rounds or a lower `max_epsilon`; a regression is not possible under this rule"
_BY_RULE = {
    "tasks": "use a task that the site allows",
    "files": "name a file that the site allows",
    "columns": "leave out the column",
    "never": "leave out the column",
    "person": "use the column of people only as `group`",
    "purposes": "state an agreed `purpose` in [federation]",
    "code": "use built-in components, or send the code to the site's operator",
    "models": "use a model that the site allows",
    "min_people": "select more rows, or use fewer predictors or folds",
    "min_sites": "include more sites in each sum",
    "max_levels": "use the column as a number, or leave it out",
    "max_leverage": "use fewer terms, or exclude extreme values with `rows`",
    "exact_counts": "don't select or divide rows by the column",
    "site_sums": "leave out what shows a single site's sums",
    "secure_aggregation": "write `secure_aggregation = true` in [privacy]",
    "epsilon_total": _NOISE,
    "epsilon_year": _NOISE,
    "trust_server_noise": "let the sites add the noise",
    "until": "ask for a later date",
}


def add_remedy(why: str) -> str:
    """Return the reason for a refusal or a failure, followed by what to change."""
    if why.startswith(UNABLE):
        remedies = ["compare the recipe with the site's files and columns"]
        if "`formula`" in why:
            remedies = ["use functions that are defined for all values, or exclude the others with `rows`"]
    else:
        remedies = [_BY_RULE[name] for name in re.findall(r"`(\w+)", why) if name in _BY_RULE]
    advice = "; ".join(dict.fromkeys(remedies)) or "change the recipe"
    return f"{why} (hint: {advice}; or ask the site's operator)"
