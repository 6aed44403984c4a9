"""Compare every causal architecture with `transformers`, and write the table of docs/architectures.md.

Run `python -m tests.conformance.architectures.table`. With `--results FILE`, the verdicts are kept in a file, and only
the architectures that it lacks, or that are named, are compared.
"""

import argparse
import gc
import json
import re
import sys
import tempfile
import warnings
from pathlib import Path

import torch

from quorate.core.errors import RecipeError
from tests.conformance.architectures.comparison import compare
from tests.conformance.architectures.tiny import list_architectures, save_tiny

PAGE = Path(__file__).parents[3] / "docs" / "architectures.md"
_HEADING = "## Results\n"
_ROWS = {
    "packed": "equal to `transformers`, with packed documents",
    "plain": "equal to `transformers`, trained on the plain path",
    "not causal": "refused: not causal as configured",
    "fails": "refused: `transformers` can't compute it from tokens alone",
    "not built": "could not be built tiny",
    "wrong": "WRONG",
}
_REMARKS = {
    "is_divisible": (True, "can be divided over machines"),
    "has_cache": (False, "writes without a cache"),
    "as_generate": (False, "`generate` fails or contradicts the model's forward pass; texts follow the forward pass"),
    "needs_targets": (True, "LoRA needs `targets`; the error lists the layers"),
}


def judge(kind, folder):
    """Return the verdict on an architecture, with its remarks.

    Raises:
        AssertionError: if a result differs from that of `transformers`.
    """
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # of the library's many models
        try:
            model = save_tiny(folder / "model", kind)
        except Exception as error:
            return {"verdict": "not built", "why": repr(error)[:200]}
        try:
            found = compare(model, folder)
        except RecipeError as error:
            if not re.search("not causal|fails in `transformers`", error.problem):
                raise
            return {"verdict": "not causal" if "not causal" in error.problem else "fails", "why": error.problem}
    return {"verdict": "packed" if found.is_packed else "plain", **found._asdict()}


def describe(results, version):
    """Return the section of the manual."""

    def row(title, kinds):
        return f"| {title} | {len(kinds)} | {', '.join(sorted(kinds))} |\n" if kinds else ""

    text = f"{_HEADING}\nThe {len(results)} causal model types of `transformers` {version}, on a CPU:\n\n"
    text += "| verdict | count | model types |\n| --- | --- | --- |\n"
    for verdict, title in _ROWS.items():
        text += row(title, [kind for kind, each in results.items() if each["verdict"] == verdict])
    text += "\n| remark | count | model types |\n| --- | --- | --- |\n"
    for name, (value, title) in _REMARKS.items():
        text += row(title, [kind for kind, each in results.items() if each.get(name) is value])
    return text


def main():
    import transformers

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kinds", nargs="*", help="model types to compare again")
    parser.add_argument("--results", type=Path, help="JSON file with the verdicts so far")
    given = parser.parse_args()
    torch.set_num_threads(1)
    transformers.logging.set_verbosity(transformers.logging.CRITICAL)
    transformers.logging.disable_progress_bar()
    results = json.loads(given.results.read_text()) if given.results and given.results.exists() else {}
    for kind in dict.fromkeys([*given.kinds, *(each for each in list_architectures() if each not in results)]):
        gc.freeze()  # otherwise each collection searches all imported models
        with tempfile.TemporaryDirectory() as folder:
            try:
                results[kind] = judge(kind, Path(folder))
            except Exception as error:
                results[kind] = {"verdict": "wrong", "why": repr(error)[:400]}
        print(kind, results[kind]["verdict"], results[kind].get("why", ""), flush=True)
        if given.results:
            given.results.write_text(json.dumps(results))
    section = describe(results, transformers.__version__)
    PAGE.write_text(re.sub(f"{_HEADING}.*", lambda _: section, PAGE.read_text(), flags=re.DOTALL))
    return any(each["verdict"] == "wrong" for each in results.values())


if __name__ == "__main__":
    sys.exit(main())
