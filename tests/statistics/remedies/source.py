"""Finds the remedies in the source of studies: each alternative of an error's hint, and each imperative clause.

`python -m tests.statistics.remedies.source` prints them.
"""

import ast
import re
from pathlib import Path

import quorate

ROOT = Path(quorate.__file__).parent
SOURCES = (
    "statistics/**/*.py",
    "federated/statistics/*.py",
    "programs/regression.py",
    "runs/federation/regression_results.py",
    "runs/federation/study.py",
    "runs/workloads/regression.py",
    "sites/disclosure/study_rules.py",
    "sites/disclosure/violations.py",
    "tasks/tabular/events.py",
)
_IMPERATIVE = re.compile(
    r"(?:^|[:,;] )(?:and |or |else )?(?:add|ask|change|check|choose|correct|exclude|fill|fit|give|include|leave|let"
    r"|limit|list|lower|map|merge|move|name|put|raise|remove|run|select|set|start|try|upgrade|use|write) (?!of |is )"
    r"|needs more people|needs the rule|a study with the program",
    re.IGNORECASE,
)
_BETWEEN_CLAUSES = re.compile(r"(?<=[^.]\.) (?=[A-Z{])|[,;] or (?!than|to |it|beyond)|; ")


def list_remedies():
    """Return (file, clause) for each remedy. `{}` stands for a part that the study fills in."""
    found = []
    for path in sorted(path for pattern in SOURCES for path in ROOT.glob(pattern)):
        for text, is_hint in _list_texts(ast.parse(path.read_text("utf-8"))):
            clauses = [each.strip(" ,.") for each in _BETWEEN_CLAUSES.split(text)]
            for clause in clauses:
                if re.search("[a-z]", clause) and (is_hint or _IMPERATIVE.search(clause)):
                    found.append((path.relative_to(ROOT).as_posix(), clause))
    return list(dict.fromkeys(found))


def is_printed(clause, text):
    """Return whether a text has a clause of the source."""
    return re.search(".*?".join(map(re.escape, re.split(r"\{\w*\}", clause))), text) is not None


def _list_texts(node, is_hint=False):
    """Yield each string that is no docstring, and whether it is the hint of an error."""
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
        return
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value, is_hint and " " in node.value
    elif isinstance(node, ast.JoinedStr):
        yield "".join(each.value if isinstance(each, ast.Constant) else "{}" for each in node.values), is_hint
    else:
        for child in ast.iter_child_nodes(node):
            yield from _list_texts(child, is_hint or _is_hint(node, child))


def _is_hint(parent, child):
    if isinstance(parent, ast.Call) and ast.unparse(parent.func).endswith(("Error", "Unavailable", "Left", "Sites")):
        return child in parent.args[1:]
    if isinstance(parent, ast.Assign):
        return child is parent.value and ast.unparse(parent.targets[0]) in ("hint", "as_numbers")
    return False


if __name__ == "__main__":
    for file, clause in list_remedies():
        print(f"{file}: {clause}")
