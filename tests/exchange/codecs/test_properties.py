"""The share of a streamed message that counts as progress."""

import pytest

from quorate.exchange.codecs.common.properties import get_fidelity
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.int2 import Int2
from quorate.exchange.codecs.int4 import Int4
from quorate.exchange.codecs.sparse_sign import SparseSign
from quorate.exchange.codecs.top_k import TopK


def test_a_sparsifier_has_the_fidelity_of_its_share_of_entries_but_at_least_a_tenth():
    assert [get_fidelity(TopK(each)) for each in (0.25, 0.01)] == pytest.approx([0.25, 0.1])


def test_fidelity_rises_with_the_bits_and_ignores_error_feedback():
    assert 0 < get_fidelity(SparseSign()) < get_fidelity(Int2()) < get_fidelity(Int4()) == 1
    assert get_fidelity(ErrorFeedback(Int2())) == get_fidelity(Int2())
