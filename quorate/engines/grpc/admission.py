"""The server's checks of a client's `Hello`: the protocol version and the settings must match."""

from __future__ import annotations

import sys
from collections.abc import Mapping

from quorate.engines.grpc._table_reading import find_reading_problem
from quorate.engines.grpc.protocol import (
    _UNTRAINED,
    BASE_PREPROCESSOR,
    BASE_REVISION,
    BASE_WEIGHTS,
    CLASSES,
    COLUMNS,
    FILE,
    FROZEN,
    HAS_SEAL,
    LIMIT,
    PROTECTED_BUFFERS,
    PROTOCOL,
    SETTING,
    Hello,
    differing_keys,
)

UNCHECKED_BASE = (
    "it sends no digest of its base model, like all versions before 0.4 (for `weights`, before 0.6):"
    " make sure that it has the same weights"
)
_OLD_IMAGES = (
    "; version 0.3 ignores a model's image processor, and prepares tables in another way: install the same version"
    ' everywhere, or write preprocessing = "0.3" in [task] wherever a later version runs'
)
_OLD_TEST_SHARE = (
    "; version 0.4 and its runs let `held_out` replace `test = 0.2`: leave out `test` in all recipes, or install the"
    " same version everywhere"
)


def version_problem(hello: Hello) -> str | None:
    """Return an error text if a client's protocol version differs from the server's, else None."""
    if hello.protocol == PROTOCOL:
        return None
    return f"its protocol has version {hello.protocol}, not {PROTOCOL}: install the server's version of quorate"


def recipe_problem(hello: Hello, configuration: Mapping[str, str], fingerprints: Mapping[str, float]) -> str | None:
    """Return why a client's recipe, base model or Quorate version is incompatible with the server's, or None.

    Args:
        configuration: hashes of the server's tables, by key; for clients of version 0.1.
        fingerprints: the server's fingerprints, keyed like the facts in `Hello`; compared instead for later clients.
    """
    ours, theirs = _select_by_prefix(fingerprints, SETTING), _select_by_prefix(hello.facts, SETTING)
    both = (ours, theirs) if ours and theirs else (configuration, hello.configuration)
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
    if differ := [key for key in differing_keys(*both) if key not in allowed]:
        hint = _OLD_IMAGES if "task.preprocessing" in differ else ""
        if "task.weights" in differ:
            hint += "; write `weights` as the server's recipe does: since version 0.6, a client needs no such file"
        if "task.test_beside_held_out" in differ:
            hint += _OLD_TEST_SHARE
        return f"its recipe differs from the server's in {', '.join(f'`{key}`' for key in differ)}{hint}"[:1000]
    if (problem := base_model_problem(hello.facts, fingerprints)) is not None:
        return problem
    if CLASSES in fingerprints and hello.facts.get(CLASSES, fingerprints[CLASSES]) != fingerprints[CLASSES]:
        return (
            "its data have other classes than the server's, so that it would number them differently: list all classes"
            ' in [task] of the recipe, as in classes = ["a", "b"]'
        )
    if PROTECTED_BUFFERS in fingerprints and hello.facts.get(PROTECTED_BUFFERS) != fingerprints[PROTECTED_BUFFERS]:
        return (
            "its version of quorate protects running statistics, such as BatchNorm's, in another way: install the"
            " server's version"
        )
    if HAS_SEAL in fingerprints and HAS_SEAL not in hello.facts:
        return (
            "homomorphic encryption needs SEAL in this run, and the client has only OpenFHE: install the server's"
            " version of quorate with the extra `he`"
        )
    return find_reading_problem(hello.facts, fingerprints)


def base_model_problem(facts: Mapping[str, float], fingerprints: Mapping[str, float]) -> str | None:
    """Return how the base model of a client with these facts differs from the server's; None if it does not."""
    differ = {key for key in fingerprints.keys() & facts.keys() if facts[key] != fingerprints[key]}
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


def is_base_unchecked(facts: Mapping[str, float], fingerprints: Mapping[str, float]) -> bool:
    """Return whether the server has a base model, but the client's facts contain no digest to compare it with."""
    return any(key in fingerprints and key not in facts for key in (BASE_WEIGHTS, FROZEN, _UNTRAINED))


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
    return without_fingerprints(hello.facts)


def without_fingerprints(facts: Mapping[str, float]) -> dict[str, float]:
    """Return a client's facts without the fingerprint entries."""
    return {
        key: value for key, value in facts.items() if not key.startswith((SETTING, FILE, COLUMNS, PROTECTED_BUFFERS))
    }


def _select_by_prefix(facts: Mapping[str, float], prefix: str) -> dict[str, float]:
    """Return the entries whose keys start with `prefix`, with the prefix removed."""
    return {key.removeprefix(prefix): value for key, value in facts.items() if key.startswith(prefix)}
