"""Runs the examples in the docstrings of top-level names; as a script under torchrun, those that need it."""

import doctest
import os
import sys

import quorate

IMPORTS = "import quorate, torch\nfrom torch import nn"
"""What the examples assume, as the reference says."""


def needs_torchrun(name):
    return "torchrun" in getattr(quorate, name).__doc__.partition("Example:")[2]


def run_example(name):
    names = {"__name__": "example"}
    exec(IMPORTS, names)
    names["torch"].manual_seed(0)
    example = doctest.DocTestParser().get_doctest(getattr(quorate, name).__doc__, names, name, None, 0)
    assert any(f"quorate.{name}" in each.source for each in example.examples), f"`{name}` has no example"
    report = []
    doctest.DocTestRunner(verbose=False).run(example, out=report.append)
    assert not report, "".join(report)


if __name__ == "__main__":
    for name in sys.argv[1:]:
        run_example(name)
        print(f"{name} works on rank {os.environ['RANK']}\n", end="", flush=True)
