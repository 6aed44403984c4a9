"""The server's checks of a client's `Hello`: its rules, settings and base model must be the server's."""

from __future__ import annotations

import sys
from collections.abc import Mapping

from quorate.core.release_rules import ReleaseRules
from quorate.engines.grpc.protocol import (
    _UNTRAINED,
    BASE,
    BASE_PREPROCESSOR,
    BASE_REVISION,
    BASE_WEIGHTS,
    CLASSES,
    COLUMNS,
    FILE,
    FROZEN,
    HAS_SEAL,
    LIMIT,
    RULES,
    SETTING,
    Hello,
    RunRules,
    differing_keys,
    format_rules,
)


def correct_rules(hello: Hello, rules: ReleaseRules) -> RunRules | None:
    """Return the message that states the run's rules to a client that follows others; None if it follows these."""
    if RULES not in hello.configuration or hello.configuration[RULES] == format_rules(rules):
        return None
    return RunRules(names=tuple(rules.list_names()))


def recipe_problem(hello: Hello, fingerprints: Mapping[str, float]) -> str | None:
    """Return why a client's recipe or base model is incompatible with the server's, or None.

    Args:
        fingerprints: the server's fingerprints, keyed like the facts in `Hello`.
    """
    ours, theirs = _select_by_prefix(fingerprints, SETTING), _select_by_prefix(hello.facts, SETTING)
    limits, own = _select_by_prefix(fingerprints, LIMIT), _select_by_prefix(hello.facts, LIMIT)
    looser = [
        f"`{name}` is {_format_limit(own[name])} there, but {'at least' if _is_minimum(name) else 'at most'} {limit:g}"
        " here"
        for name, limit in limits.items()
        if name in own and (own[name] < limit if _is_minimum(name) else own[name] > limit)
    ]
    if looser:
        return f"its recipe protects its data less than the server's: {'; '.join(looser)}"[:1000]
    allowed = {" ".join(name.split()[:1]) for name in own.keys() & limits.keys()}
    if BASE_WEIGHTS in fingerprints and BASE_WEIGHTS in hello.facts:
        allowed.add("task.model")  # the weights identify it, wherever a client has them
    if differ := [key for key in differing_keys(ours, theirs) if key not in allowed]:
        hint = ""
        if "task.preprocessing" in differ:
            hint += '; a run on images that began with version 0.3 needs preprocessing = "0.3" in a client\'s [task]'
        if "privacy.secure_aggregation" in differ and "privacy.secure_aggregation" not in ours:
            hint += "; the run has no masks, to which a client agrees by `secure_aggregation = false` in [privacy]"
        elif "privacy.results_by_client" in differ and "privacy.results_by_client" not in ours:
            hint += "; the run records losses, to which a client agrees by `results_by_client = true` in [privacy]"
        if "task.weights" in differ:
            hint += "; write `weights` as the server's recipe does: a client needs no such file"
        return f"its recipe differs from the server's in {', '.join(f'`{key}`' for key in differ)}{hint}"[:1000]
    if (problem := _base_model_problem(hello.facts, fingerprints)) is not None:
        return problem
    if CLASSES in fingerprints and hello.facts.get(CLASSES, fingerprints[CLASSES]) != fingerprints[CLASSES]:
        return (
            "its data have other classes than the server's, so that it would number them differently: list all classes"
            ' in [task] of the recipe, as in classes = ["a", "b"]'
        )
    if HAS_SEAL in fingerprints and HAS_SEAL not in hello.facts:
        return (
            "homomorphic encryption needs SEAL in this run, and the client has only OpenFHE: install quorate with"
            " the extra `he`"
        )
    return None


def _base_model_problem(facts: Mapping[str, float], fingerprints: Mapping[str, float]) -> str | None:
    """Return how the base model of a client with these facts differs from the server's; None if it does not."""
    differ = {key for key in fingerprints.keys() & facts.keys() if facts[key] != fingerprints[key]}
    differ |= {key for key in (BASE_WEIGHTS, FROZEN, _UNTRAINED) if key in fingerprints and key not in facts}
    source = next(iter(_select_by_prefix(fingerprints, BASE_REVISION)), None)
    hint = f"set QUORATE_BASE_MODEL={source}" if source else "copy the server's model folder, and name it as `model`"
    if BASE_WEIGHTS in differ:
        return f"its base model has other weights than the server's: {hint}"
    if BASE_PREPROCESSOR in differ:
        return f"its base model has another tokenizer, chat template or image processor than the server's: {hint}"
    if _UNTRAINED in differ:
        return (
            "its own file at `weights` of [task] differs from the server's in tensors that training doesn't send:"
            " replace it with the server's file, which `join` downloads in a program with rounds if there is none"
        )
    if FROZEN in differ:
        return (
            "the frozen parameters of its model differ from the server's, and are never sent: let the task load the"
            " same pretrained weights at all sites"
        )
    return None


def _is_minimum(name: str) -> bool:
    """Return whether the named privacy limit is a lower bound, so that a larger value protects the data more."""
    return "max_" not in name


def _format_limit(limit: float) -> str:
    """Format a numeric limit, showing the largest float as "without limit"."""
    return "without limit" if limit == sys.float_info.max else f"{limit:g}"


def columns_problem(hello: Hello, fingerprints: Mapping[str, float]) -> str | None:
    """Return an error text if the hash of a client's table columns differs from the server's, else None."""
    if COLUMNS in fingerprints and hello.facts.get(COLUMNS, fingerprints[COLUMNS]) != fingerprints[COLUMNS]:
        return (
            "its table has other columns than the server's, or another order: let the task select them by their names"
        )
    return None


def differing_code_files(hello: Hello, fingerprints: Mapping[str, float]) -> list[str]:
    """Return the task's source files whose contents differ between a client and the server."""
    ours, theirs = _select_by_prefix(fingerprints, FILE), _select_by_prefix(hello.facts, FILE)
    common = ours.keys() & theirs.keys()
    return differing_keys(*({key: each[key] for key in common} for each in (ours, theirs)))


def client_facts(hello: Hello) -> dict[str, float]:
    """Return the facts about a client, such as its number of `samples`, without fingerprints."""
    return {
        key: value for key, value in hello.facts.items() if not key.startswith((SETTING, FILE, COLUMNS, BASE, HAS_SEAL))
    }


def _select_by_prefix(facts: Mapping[str, float], prefix: str) -> dict[str, float]:
    """Return the entries whose keys start with `prefix`, with the prefix removed."""
    return {key.removeprefix(prefix): value for key, value in facts.items() if key.startswith(prefix)}
