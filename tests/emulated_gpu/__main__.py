"""The command `quorate` with an emulated GPU."""

import pytest

from quorate.cli.commands import main
from tests.emulated_gpu import install

if __name__ == "__main__":
    install(pytest.MonkeyPatch())
    main()
