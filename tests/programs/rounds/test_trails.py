"""The results that stand for all rounds which a follower has skipped."""

from __future__ import annotations

import torch

from quorate.exchange.codecs.qsgd import Qsgd
from quorate.exchange.exchange import Exchange
from quorate.programs.rounds.coding import Coding, as_messages
from quorate.programs.rounds.history import Entry
from quorate.programs.rounds.member import Member
from quorate.programs.rounds.messages import Hello, Pace, Packet, Result, compute_checksum
from quorate.programs.rounds.trails import Trail
from tests.programs.rounds.parts import WHOLE, make_method, read_lists, vary
from tests.tiny import randn

PACE = Pace(period=3, fragments=2)
MEMBER = Member(Hello(process=8), is_fresh=True, faults=2)


def make_entry(step, used=(), **values):
    result = Result(version=step // 3, step=step, pace=PACE, checksum=0, is_final=True)
    tensors = as_messages({name: torch.tensor([each]) for name, each in values.items()})
    return Entry(result, Packet(result, tensors), None, dict(used))


def test_one_result_has_all_that_was_skipped_in_the_fragments_that_the_follower_knows():
    method = make_method()
    parameters = torch.tensor([1.0, 2.0])
    trail = Trail(method, make_entry(6).result, parameters, Coding(method, PACE))
    assert trail.lag == 4 * 6
    trail.skip(make_entry(9, {(5, 8): (1,)}, statistics=1, buffers=2), 5, MEMBER)
    entry = make_entry(15, {(5, 7): (0,), (4, 8): (0,)}, statistics=3, squares=4)
    trail.skip(entry, 5, MEMBER)
    parameters += torch.tensor([10.0, 20.0])

    header, tensors = trail.catch_up(entry, MEMBER, parameters, Coding(method, WHOLE))
    checksum = compute_checksum(parameters)
    assert header == vary(entry.result, fragments=(0, 1), used=(1,), is_final=False, checksum=checksum, lag=9, faults=2)
    assert read_lists(tensors) == {"0.0": [10], "1.0": [20], "statistics": [3], "buffers": [2]}

    header, tensors = trail.catch_up(entry, MEMBER, parameters + 5, Coding(method, WHOLE))
    assert (header.fragments, header.used, header.lag) == ((0,), (), 1)
    assert read_lists(tensors) == {"0.0": [5, 5]}


def test_a_random_codec_draws_as_in_a_usual_result_and_the_checksum_is_that_of_the_decoded_model():
    method = make_method(64, downlink=Exchange(Qsgd()), server=3, size=4)
    coding = Coding(method, PACE)
    parameters = randn(64)
    trail = Trail(method, make_entry(6).result, torch.zeros(64), coding)
    header, tensors = trail.catch_up(make_entry(15), MEMBER, parameters, coding)
    changes = coding.read_changes(tensors, (0, 1), method.make_context(4, 3), is_up=False, is_final=False)
    decoded = []
    for change in changes.values():
        bucket, message, context = change.select(0)
        assert message[0].equal(bucket.encode_values(parameters[bucket.place], context)[0])
        decoded.append(bucket.decode(message, context))
    assert header.checksum == compute_checksum(torch.zeros(64) + torch.cat(decoded))
