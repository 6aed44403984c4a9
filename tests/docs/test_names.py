"""The settings and functions that the guides name exist, and what they teach is public."""

import re
from pathlib import Path

import pytest

from tests.docs.pages import list_written_pages

ROOT = Path(__file__).parents[2]
FROM_ELSEWHERE = {
    *("save_on_exception", "sync_ref_model", "on_step", "sync_batchnorm", "dispatch_batches", "secure_mode"),
    *("average_tokens_across_devices", "include_num_input_tokens_seen", "divide_by_initial_world_size"),
    *("gemma3_text", "gpt_neox", "hamming_loss", "checked_weight"),
    *("risk_365", "risk_730", "last_clients_METRIC", "clients_accuracy", "clients_loss"),
    "quorate_steps_per_second",
}
"""Names of other libraries, of made-up columns, and names that the code composes."""


@pytest.mark.integration
def test_names_with_underscores_occur_in_the_code_or_in_the_pages_examples():
    known = set(FROM_ELSEWHERE)
    for path in (*ROOT.glob("quorate/**/*.py"), *ROOT.glob("recipes/**/*.toml"), *ROOT.glob("examples/**/*.py")):
        known.update(re.findall(r"\b[a-z][a-z0-9]*_\w+", f"{path.stem} {path.read_text()}"))
    unknown = []
    for page in (ROOT / "README.md", *list_written_pages()):
        if page.stem in ("architectures", "methods"):  # which have tests of their own
            continue
        if page.stem == "upgrading":  # which has the names of earlier releases
            continue
        parts = page.read_text().split("```")
        examples = "".join(parts[1::2])
        names = re.findall(r"`([a-z][a-z0-9]*_\w+)(?:`| ?=)", "".join(parts[::2]))
        unknown += [(page.name, name) for name in names if name not in known and name not in examples]
    assert unknown == []


def list_python_paths(text):
    """Return the paths below `quorate` that a text imports or names, with the names that it takes from modules."""
    paths = set()
    imports = r"from (quorate[\w.]*) import (\([^)]*\)|[\w, ]+)"
    for module, names in re.findall(imports, text):
        for name, alias in re.findall(r"(\w+)(?: as (\w+))?", names):
            members = re.findall(rf"(?<![\w./])(?:{alias or name})(\.\w+)\(", text)
            paths.update(f"{module}.{name}{member}" for member in ("", *members))
    return paths | set(re.findall(r"(?<![\w/.-])quorate(?:\.[A-Za-z_]\w*)+", re.sub(imports, "", text)))


def test_the_manual_examples_and_recipes_use_only_the_names_of_the_python_page():
    reference = (ROOT / "docs/reference/python.md").read_text()
    modules = set(re.findall(r"^## (.*)", reference, re.MULTILINE))
    names = set(re.findall(r"^### (.*)", reference, re.MULTILINE))
    texts = {"the reference's examples": "\n".join(re.findall(r"^>>> .*", reference, re.MULTILINE))}
    scripts = [path for folder in ("examples", "recipes") for path in (ROOT / folder).rglob("*")]
    for path in (ROOT / "README.md", *list_written_pages(), *scripts):
        if path.suffix in (".md", ".py", ".toml", ".ipynb") and path.name != "upgrading.md":  # which has old names
            texts[str(path.relative_to(ROOT))] = path.read_text()
    used = {(path, place) for place, text in texts.items() for path in list_python_paths(text)}
    assert ("quorate.proofs.keys.load", "examples/proof.py") in used
    unlisted = [
        (path, place) for path, place in used if path not in modules and not {path, path.rpartition(".")[0]} & names
    ]
    assert sorted(unlisted) == [], "use a public name, or add this one to docs/generator/python_page.py"
