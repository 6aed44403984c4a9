"""Names a script's sums over the micro-batches of one step, which lack those that other workers compute."""

from __future__ import annotations

import ast
from collections.abc import Collection

from quorate.loops.source.statements import LoopCode, describe_node
from quorate.loops.work.stops import has_weight

_PROBLEM = (
    "sums over the micro-batches of a step, but this worker computes only some of them; to get their mean, also count"
    " them, and divide by that count"
)


def _list_sums(code: LoopCode) -> dict[str, ast.expr | ast.stmt]:
    """Return the statements by which a loop adds to a number, or to a list that the script sums up, by its name."""
    calls = {ast.unparse(each) for each in ast.walk(code.scope) if isinstance(each, ast.Call)}
    sums: dict[str, ast.expr | ast.stmt] = {}
    for node in ast.walk(code.node):
        match node:
            case ast.AugAssign(target, ast.Add()) if not has_weight(node):
                sums[ast.unparse(target)] = node
            case ast.Call(ast.Attribute(owner, "append")):
                name = ast.unparse(owner)
                if f"sum({name})" in calls and f"len({name})" not in calls:
                    sums[name] = node
    return sums


def explain_step_sums(code: LoopCode, changed: Collection[str] | None = None) -> list[str]:
    """Return a warning for each sum that begins anew with each step.

    Args:
        changed: The variables that a micro-batch has changed, if these are the loop's iterations; None for a loop
            within a step.
    """
    around: ast.AST = code.node
    if changed is None:
        loops = [each for each in ast.walk(code.scope) if isinstance(each, ast.For) and each is not code.node]
        around = next((each for each in reversed(loops) if code.node in ast.walk(each)), code.scope)
    assignments = [each for each in ast.walk(around) if isinstance(each, ast.Assign)]
    assigned = {ast.unparse(target) for each in assignments for target in each.targets}
    if changed is not None:
        assigned &= set(changed)
    found = {name: each for name, each in _list_sums(code).items() if name in assigned}
    # The ratio of two such sums is one machine's.
    ratios = [each for each in ast.walk(code.scope) if isinstance(each, ast.BinOp) and isinstance(each.op, ast.Div)]
    pairs = [{ast.unparse(each.left), ast.unparse(each.right)} for each in ratios]
    harmless = set[str]().union(*(each for each in pairs if each <= found.keys()))
    return [f"{describe_node(each, code.file)} {_PROBLEM}" for name, each in found.items() if name not in harmless]
