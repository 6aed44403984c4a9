from __future__ import annotations

import subprocess
import sys

import pytest

SCRIPT = """
import warnings
import torch
from torch.utils.data import DataLoader
from quorate.core.prng import Rand
from quorate.tasks.data.samples import convert_to_data

print("starts", flush=True)


class Own(list):
    pass


def read(kind):
    data = convert_to_data(DataLoader(kind([(torch.ones(1), 7)]), num_workers=1), "train")
    with warnings.catch_warnings(record=True) as caught:
        data.expect(torch.arange(1), Rand(0), ())
    y = data.take(torch.arange(1), Rand(0))[1]
    print(int(y), data._loader is not None, any("re-run the script" in str(each.message) for each in caught))


"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    ("end", "expected"),
    [
        ("read(list)\nread(Own)", ["starts", "7 True False", "7 False True"]),
        ('if __name__ == "__main__":\n    read(Own)', ["starts", "starts", "7 True False"]),
    ],
    ids=["without a guard", "with a guard"],
)
def test_background_processes_import_a_script_only_if_it_has_a_guard(end, expected, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT + end)
    done = subprocess.run([sys.executable, tmp_path / "train.py"], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines() == expected
