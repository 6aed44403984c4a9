"""No error of the package can tell the server of a protected run a value, unless that value is listed as public."""

from __future__ import annotations

import ast
import gc
import importlib
from pathlib import Path
from typing import NamedTuple

import pytest

import quorate
from quorate.core.errors import Forbidden, QuorateError, RecipeError
from quorate.runs.federation.exit_gate import ExitGate
from quorate.runs.recipe.recipe import resolve
from quorate.sites.disclosure.redaction import redact

ROOT = Path(quorate.__file__).parent
PUBLIC_VALUES = Path(__file__).with_name("public_values.txt")
SENDERS = {"client": ExitGate().release_error, "site": lambda error: redact(error, None)}


class Site(NamedTuple):
    """A place that creates an error, or declares one as public."""

    file: str
    kind: type[QuorateError]
    creation: ast.Call | None
    declaration: ast.Call | None


def read_nodes(path):
    """Return a file's calls, classes and imports."""
    nodes = ast.walk(ast.parse(path.read_text()))
    return [each for each in nodes if isinstance(each, ast.Call | ast.ClassDef | ast.ImportFrom)]


@pytest.fixture(scope="module")
def sites():
    gc.disable()  # collections would take most of the time
    try:
        nodes = {path.relative_to(ROOT): read_nodes(path) for path in sorted(ROOT.rglob("*.py"))}
    finally:
        gc.enable()
    classes = [each for found in nodes.values() for each in found if isinstance(each, ast.ClassDef)]
    bases = [(each.name, set(map(ast.unparse, each.bases))) for each in classes]
    names = {"QuorateError"}
    while new := {name for name, parents in bases if names & parents} - names:
        names |= new
    return [site for path, found in nodes.items() for site in list_sites(path, found, names)]


def list_sites(path, nodes, names):
    """Return the sites of a file, given the names of all classes of errors."""
    own_module = ".".join(("quorate", *path.with_suffix("").parts)).removesuffix(".__init__")
    modules = {alias.name: each.module for each in nodes if isinstance(each, ast.ImportFrom) for alias in each.names}
    calls = [each for each in nodes if isinstance(each, ast.Call)]
    declarations = {each.func.value: each for each in calls if getattr(each.func, "attr", "") == "_declare_public"}
    sites = []
    for call in calls:
        name = getattr(call.func, "id", "")
        if name in names:
            kind = getattr(importlib.import_module(modules.get(name, own_module)), name)
            if issubclass(kind, QuorateError):  # a server of HTTP has a `Refused`, too
                sites.append(Site(path.as_posix(), kind, call, declarations.pop(call, None)))
    return sites + [Site(path.as_posix(), QuorateError, None, each) for each in declarations.values()]


def read_public_values():
    lines = [line for line in PUBLIC_VALUES.read_text().splitlines() if line and not line.startswith("#")]
    return {(file, value) for file, *values in (line.split(" | ") for line in lines) for value in values}


def plant(site, public, marker):
    """Create a site's error, with a marker in place of each value that is neither a constant nor listed as public."""

    def render(node):
        if isinstance(node, ast.Constant):
            return str(node.value)
        if isinstance(node, ast.JoinedStr):
            return "".join(map(render, node.values))
        if isinstance(node, ast.FormattedValue):
            return render(node.value)
        source = ast.unparse(node)
        if source.rpartition(".")[2].isupper() or (site.file, source) in public:
            return source
        return f"<{marker} {source}>"

    error = site.kind.__new__(site.kind)
    problem = f"<{marker}>"
    if site.creation is not None and site.creation.args:
        problem = render(site.creation.args[0])
    QuorateError.__init__(error, problem, f"<{marker} hint>")
    if site.declaration is not None:
        keywords = {each.arg: render(each.value) for each in site.declaration.keywords}
        error._declare_public(*map(render, site.declaration.args), **keywords)
    return error


@pytest.mark.integration
@pytest.mark.parametrize("sender", SENDERS)
def test_no_error_of_the_package_tells_the_server_an_unlisted_value(sites, sender):
    public = read_public_values()
    leaks = []
    for site in sites:
        first, second = (SENDERS[sender](plant(site, public, marker)) for marker in (211115, 734343))
        if first != second:
            leaks.append(f"{site.file}: {first}")
    assert len(sites) > 1000
    assert not leaks, f"use `_declare_public` with a text without data, or list settings in {PUBLIC_VALUES.name}"


def test_a_class_of_refusals_is_public_only_where_quorate_raises_it():
    assert ExitGate().release_error(Forbidden("a rule forbids it", "in row 17")) == "a rule forbids it"
    with pytest.raises(Forbidden) as caught:
        raise Forbidden("patient 17 has opted out")
    assert ExitGate().release_error(caught.value) == "an error has occurred; the client's log has the details"


def test_a_user_may_declare_a_text_public_except_at_a_site_with_rules():
    error = QuorateError("patient 17 has no age")
    error.public_problem = "an age is missing"
    assert ExitGate().release_error(error) == "an age is missing"
    assert redact(error, None) == "an error has occurred; the site's log has the details"


@pytest.mark.parametrize(
    "privacy",
    [
        {"secure_aggregation": True},
        {"clip_norm": 1.0, "noise_multiplier": 1.0},
        {"example_clip_norm": 1.0, "example_noise_multiplier": 1.0},
    ],
)
def test_a_relayed_run_whose_errors_have_no_gate_cannot_be_protected(privacy):
    tables = {
        "workers": 3,
        "task": {"name": "digits"},
        "program": {"name": "local_sgd", "steps": 8},
        "privacy": privacy,
    }
    with pytest.raises(RecipeError, match="no federation whose clients have data of their own"):
        resolve(tables | {"optimizer": {"name": "sgd", "lr": 0.1}}, "relayed", Path())
