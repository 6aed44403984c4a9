"""What users pickled with earlier releases loads by plain `torch.load`; `pickles/make_samples.py` made the samples."""

import pickle
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from quorate.core.pickled_paths import STORED_PATHS

SAMPLES = Path(__file__).parent / "pickles"
LOAD = """
import sys, torch
for path in sys.argv[1:]:
    function, x, output = torch.load(path, weights_only=False)
    torch.testing.assert_close(function(x), output)
"""


@pytest.mark.slow
@pytest.mark.processes
def test_pickles_load_in_a_script_that_does_not_import_quorate_and_give_the_same_outputs():
    paths = sorted(SAMPLES.glob("*.pt"))
    assert len(paths) == 6
    done = subprocess.run([sys.executable, "-c", LOAD, *paths], capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stderr


@pytest.mark.integration
def test_the_classes_that_pickles_name_are_found():
    """`classes.txt` has the classes in the models of the built-in tasks, and in other objects that scripts may save."""
    for line in (SAMPLES / "classes.txt").read_text().splitlines():
        module, *names = line.split()
        for name in names:
            assert isinstance(pickle.loads(f"cquorate.{module}\n{name}\n.".encode()), type)


@pytest.mark.integration
def test_only_the_stored_paths_are_served():
    for module in STORED_PATHS:
        assert import_module(module).__file__
    with pytest.raises(ModuleNotFoundError):
        import_module("quorate.engines.own_loop.training_loop")  # stored
