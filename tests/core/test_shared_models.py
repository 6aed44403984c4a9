"""Which models count as trained together with other workers."""

from contextlib import suppress

from torch import nn

from quorate.core.shared_models import is_shared, mark_shared


def test_a_model_is_shared_while_any_of_its_parameters_is():
    first, second, own = (nn.PReLU() for _ in range(3))
    models = (first, nn.Sequential(own, second), own)
    with mark_shared(first):
        with suppress(KeyError), mark_shared(second):
            assert list(map(is_shared, models)) == [True, True, False]
            raise KeyError
        assert list(map(is_shared, models)) == [True, False, False]
    assert not is_shared(first)
