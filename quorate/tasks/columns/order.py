"""The order of a column's categories, which decides with which neighbour a study merges a rare one.

An order is a tuple of names. `UNNAMED` marks a place for categories that are too rare for any site to name.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from itertools import pairwise

from quorate.tasks.columns.variables import Variable

UNNAMED = ""

_LEAST = 3  # of two categories, each is the other's neighbour
_MOST = 100
_ROMAN = ("0", "I", "II", "III", "IV", "V", "VI", "VII", "VIII", "IX", "X")
_NUMBERED = re.compile(
    r"(?P<prefix>\D*?)(?P<sign>[<>\u2264\u2265]?)=?\s*"
    r"(?P<number>^-\d+(?:\.\d+)?|\d+(?:,\d{3})*(?:\.\d+)?|\b(?:IX|IV|V?I{1,3}|V|X)(?=[A-Ca-c]?\b))"
)
_SIDES = {"<": -1, "\u2264": -1, "": 0, ">": 1, "\u2265": 1}


def read_declared_order(variable: Variable, values: Mapping[str, object]) -> tuple[str, ...]:
    """Return the order of `values` in site.toml, or else that of a file's levels or labelled codes; () if none."""
    names = [str(each) for each in values.values()] or list(variable.levels)
    labels = variable.labels
    if not names and all(re.fullmatch(r"-?\d+(\.\d+)?", code) for code in labels):
        names = [labels[code] for code in sorted(labels, key=float)]
    order = tuple(dict.fromkeys(names))
    return order if _LEAST <= len(order) <= _MOST else ()


def restrict_order(order: Sequence[str], categories: Collection[str]) -> tuple[str, ...]:
    """Return an order that names only the given categories; () if it lacks one of them."""
    if not set(categories) <= set(order):
        return ()
    return tuple(name if name in categories else UNNAMED for name in order)


def encode_order(order: Sequence[str], categories: Sequence[str]) -> tuple[float, ...]:
    """Return the place of each category, and last the number of places; () if they have no order."""
    if not restrict_order(order, categories):
        return ()
    return tuple(map(float, [*map(order.index, categories), len(order)]))


def decode_order(numbers: Sequence[float], categories: Sequence[str]) -> tuple[str, ...]:
    """Return the order that `encode_order` has encoded; () for any other numbers."""
    if len(numbers) != len(categories) + 1 or not _LEAST <= numbers[-1] <= _MOST:
        return ()
    names = dict(zip(numbers, categories, strict=False))
    return restrict_order([names.get(place, UNNAMED) for place in range(int(numbers[-1]))], categories)


def unite_orders(orders: Sequence[Sequence[str]]) -> tuple[str, ...]:
    """Return the order on which all sites agree; () if one has none, or another one."""
    if len(set(map(len, orders))) != 1:
        return ()
    places = [set(names) - {UNNAMED} for names in zip(*orders, strict=True)]
    named = [name for each in places for name in each]
    if any(len(each) > 1 for each in places) or len(set(named)) < len(named):
        return ()
    return tuple(min(each, default=UNNAMED) for each in places)


def choose_order(categories: Sequence[str], listed: Sequence[str], declared: Sequence[str]) -> tuple[str, ...]:
    """Return the order that a recipe lists, or else that of numbered names, or else the one that the sites declare."""
    if not categories:
        return ()
    inferred = _infer_order(categories)
    declared = restrict_order(declared, categories)
    if inferred and list(filter(None, inferred)) != list(filter(None, declared)):
        declared = inferred  # otherwise, the sites know better where the unnamed ones are
    return restrict_order(listed, categories) or declared


def _infer_order(categories: Sequence[str]) -> tuple[str, ...]:
    """Return the order of names such as `2` and `10`, `<40` and `40-59`, or `stage IV` and `stage IX`; else ()."""
    prefixes = set()
    keys = []
    for name in categories:
        found = _NUMBERED.match(name)
        if found is None:
            return ()
        prefixes.add(found["prefix"].strip())
        text = found["number"].replace(",", "")
        number = _ROMAN.index(text) if text in _ROMAN else float(text)
        keys.append((number, _SIDES[found["sign"]], name))
    if len(prefixes) > 1:
        return ()
    keys.sort()
    order = [name for _, _, name in keys]
    order.insert(_guess_unnamed_place([number for number, _, _ in keys]), UNNAMED)
    return tuple(order)


def _guess_unnamed_place(codes: Sequence[float]) -> int:
    """Return where ascending codes most likely lack one: in a gap, below a first code above 1, or at the top."""
    steps = [second - first for first, second in pairwise(codes)]
    if 1 in steps and max(steps) > 1:
        return next(place for place, step in enumerate(steps, 1) if step > 1)
    return 0 if codes[0] > 1 else len(codes)
