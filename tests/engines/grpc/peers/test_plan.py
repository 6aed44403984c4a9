from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.engines.grpc.peers.plan import GROUP, plan

CHUNKS = [f"{number:x}" for number in range(12)]


@pytest.mark.integration
@given(
    has=st.lists(st.sets(st.sampled_from(CHUNKS)), min_size=1, max_size=80),
    asked=st.sets(st.integers(0, 79)),
    reached=st.sets(st.integers(0, 79)),
)
def test_each_client_gets_each_missing_chunk_from_the_server_or_from_clients_that_will_have_it(has, asked, reached):
    missing = {client: [each for each in CHUNKS if each not in has[client]] for client in asked if client < len(has)}
    held = {client: has[client] for client in reached if client < len(has)}
    shares = plan(missing, held)
    assert shares.keys() == missing.keys()
    for client, share in shares.items():
        assert sorted([*share.direct, *share.sources]) == sorted(missing[client])
        for sha256, sources in share.sources.items():
            assert sources
            assert client not in sources
            for source in sources:
                assert source in held
                assert sha256 in held[source] or sha256 in shares[source].direct


def test_the_server_sends_one_copy_to_a_group_and_each_client_about_one_copy():
    chunks = [str(number) for number in range(2 * GROUP)]
    shares = plan(dict.fromkeys(range(3 * GROUP), chunks), dict.fromkeys(range(3 * GROUP), ()))
    assert sum(len(share.direct) for share in shares.values()) == 3 * len(chunks)
    uploads = Counter(sources[0] for share in shares.values() for sources in share.sources.values())
    assert max(uploads.values()) <= len(chunks)
    assert max(len({each[0] for each in share.sources.values()}) for share in shares.values()) < GROUP


def test_without_clients_that_can_be_reached_the_server_sends_everything():
    shares = plan(dict.fromkeys(range(5), CHUNKS), {})
    assert all(share.direct == CHUNKS and not share.sources for share in shares.values())


def test_few_reachable_clients_serve_few_others():
    shares = plan(dict.fromkeys(range(30), CHUNKS), {0: ()})
    assert sum(bool(share.sources) for share in shares.values()) <= 5
