from __future__ import annotations

import pytest

from quorate.core.errors import RunError
from quorate.privacy.homomorphic.scheme import Scheme, load_scheme


def pytest_itemcollected(item: pytest.Item) -> None:
    """Leave tests of OpenFHE to `make test-all`, which installs it."""
    if "openfhe" in item.fixturenames:
        item.add_marker(pytest.mark.integration)


@pytest.fixture(scope="session")
def openfhe() -> None:
    """Skips if no Python has the package openfhe."""
    try:
        load_scheme()
    except RunError as error:
        pytest.skip(f"{error.problem.splitlines()[0]}; `make openfhe` installs it for Python 3.10")


@pytest.fixture
def scheme(openfhe: None) -> Scheme:
    """Homomorphic encryption by OpenFHE."""
    return load_scheme()
