import pytest

from quorate.privacy.encrypted_proofs.key_holder import generate_keys


@pytest.fixture(scope="package")
def keys():
    return generate_keys()
