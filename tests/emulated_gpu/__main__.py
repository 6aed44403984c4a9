"""The command `quorate` with an emulated GPU; with EMULATED_GPUS, it has that many, and Triton."""

import os

import pytest

from quorate.cli.commands import main
from tests.emulated_gpu import install, use_triton

if __name__ == "__main__":
    patch = pytest.MonkeyPatch()
    install(patch, int(os.environ.get("EMULATED_GPUS", 1)))
    if "EMULATED_GPUS" in os.environ:
        use_triton(patch)
    main()
