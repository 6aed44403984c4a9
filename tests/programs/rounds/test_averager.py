"""A worker's side of the rounds, against queued packets of a server."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
import torch

from quorate.core.errors import Diverged
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.int2 import Int2
from quorate.exchange.codecs.int4 import Int4
from quorate.exchange.exchange import Exchange
from quorate.programs.rounds.averager import OtherRun, ServerAverager
from quorate.programs.rounds.messages import Farewell, Pace, Packet, Report, WantsModel
from quorate.programs.rounds.packer import Packer
from quorate.training.outer_optimizers.sgd import Sgd
from tests.programs.local_steps.group import run
from tests.programs.rounds.parts import HALVES, WHOLE, Link, Model, make_method, make_parts, read_lists, vary

WITH_RESIDUAL = {"outer_optimizer": Sgd(), "uplink": Exchange(ErrorFeedback(Int4()))}


def connect(pace=HALVES, entries=2, packer=None, **settings):
    """Return the averager of a worker that has made three steps, its link and its model."""
    link = Link(pace, entries)
    model = Model(entries)
    method = make_method(entries, **settings)
    averager = ServerAverager(method, link, 1, model, make_parts(entries), lambda: {"made": 3}, packer=packer)
    link.queue_welcome()
    run(averager.connect())
    return averager, link, model


def test_a_follower_answers_each_result_once_with_its_free_fragments():
    averager, link, model = connect()
    model.parameters += torch.tensor([2.0, 5.0])
    averager.answer(1)
    averager.answer(2)
    link.queue_result(2, used=(1,), lag=4)
    run(averager.handle_next())
    averager.answer(3)
    averager.answer(4)
    assert link.list_updates() == [(1, (0, 1)), (3, (1,))]
    assert read_lists(link.sent[0].tensors) == {"0.0": [2], "1.0": [5], "statistics": [0]}


@pytest.mark.parametrize(("fields", "step"), [({}, 2), ({"lag": 4}, 1), ({"is_last": True}, 1)])
def test_a_worker_waits_for_its_round_unless_it_follows_or_the_run_ends(fields, step):
    averager, link, _ = connect()
    averager.send(0, 2)
    link.queue_result(1, **fields)
    link.queue_result(2)
    run(averager.receive(0, 2, 3))
    run(averager.wait_for_round(2, deadline=999.0))
    assert averager.state.step == step


def test_a_last_report_leaves_in_an_update_that_no_round_takes():
    averager, link, _ = connect()
    averager.send(0, 1)
    link.queue_result(5)
    run(averager.handle_next())
    report = Report(steps=1, seconds=2, waited=0)
    averager.say_farewell(report)
    averager.say_farewell(None)
    _, update, *farewells = (each.header for each in link.sent)
    assert (update.sequence, update.version, update.step, update.fragments) == (2, 1, 5, ())
    assert update.report == report
    assert update.has_ended
    assert update.pace != HALVES.number
    assert farewells == [Farewell(stays=False)] * 2


def test_a_worker_that_stays_says_so_when_it_loads_the_last_model():
    averager, link, model = connect()
    assert not averager.stays
    averager.stays = True
    model.parameters += 3
    link.queue_result(1, is_last=True)
    run(averager.handle_next())
    assert link.sent == [Packet(Farewell(stays=True))]
    assert model.parameters.tolist() == [0, 0]


@pytest.mark.parametrize(("summed", "last"), [(0, [(2, (1,)), (2, (0,))]), (2, [(2, (1,))])])
def test_the_last_steps_of_a_late_fragment_follow_only_if_single_updates_count(summed, last):
    averager, link, _ = connect(summed=summed)
    averager.send(0, 1)
    link.queue_result(1, used=(0,))
    link.queue_result(2, used=(0, 1))
    run(averager.finish(2, ()))
    assert link.list_updates()[1:] == last


def test_the_last_update_has_a_finer_codec():
    averager, link, _ = connect(entries=512, uplink=Exchange(Int2()), summed=2)
    averager.send(0, 1)
    link.queue_result(1, used=(0,))
    link.queue_result(2, used=(0, 1))
    run(averager.finish(1, [0]))
    usual, last = (each.tensors["0.0"][0].nbytes for each in link.sent)
    assert last > usual
    assert link.lines == []


def test_weights_that_are_not_finite_are_reloaded_and_count_as_a_fault():
    packer = Mock(wraps=Packer())
    averager, link, model = connect(packer=packer, uplink=Exchange(Int4()), reloads=True)
    for fragment in (0, 1):
        model.parameters += torch.nan
        averager.send(fragment, 1)
    assert [(each.header.faults, each.header.fragments) for each in link.sent] == [(1, (0,)), (2, (1,))]
    assert model.parameters.tolist() == [0, 0]
    packer.forget_steps.assert_called_with(3)


def test_a_worker_that_cannot_reload_diverges():
    averager, _, model = connect(uplink=Exchange(Int4()))
    model.parameters += torch.nan
    with pytest.raises(Diverged):
        averager.send(0, 1)


def test_a_result_replaces_the_statistics():
    averager, link, model = connect(entries=17)
    link.queue_result(3, {"statistics": torch.tensor([4.0])})
    run(averager.handle_next())
    assert model.extras["statistics"] == 4


def test_only_a_welcome_with_a_model_measures_the_download():
    averager, link, _ = connect()
    for fragment, tensors in enumerate([{"notice": torch.ones(1)}, link.model]):
        link.queue_welcome(tensors=tensors)
        run(averager.handle_next())
        averager.send(fragment, 1)
    assert link.sent[0].header.model_download == 0
    assert link.sent[-1].header.model_download == 1 / 12  # three floats in a second


def test_a_worker_with_a_new_number_encodes_its_changes_again():
    packer = Mock(wraps=Packer())
    averager, link, _ = connect(packer=packer)
    averager.send(0, 1)
    link.worker = 7
    link.queue_welcome()
    run(averager.receive(0, 1, 2))
    averager.send(0, 2)
    assert link.list_updates() == [(1, (0,)), (2, (0,))]
    assert [each.args[1].context.rank for each in packer.pack.call_args_list] == [1, 7]


def test_a_worker_refuses_the_model_of_another_run():
    averager, link, _ = connect()
    link.queue_result(5)
    link.queue_welcome(9, training=2)
    run(averager.handle_next())
    with pytest.raises(OtherRun, match="another run, at step 9, but this worker has step 5"):
        run(averager.handle_next())


def test_a_packer_can_hold_a_fragment_back():
    packer = Mock(wraps=Packer())
    packer.choose_buckets = lambda fragment, usual, update: usual if fragment else None
    averager, link, _ = connect(packer=packer)
    averager.answer(1)
    assert link.list_updates() == [(1, (1,))]


def test_a_change_that_is_not_packed_stays_in_the_model_without_its_residual():
    packer = Mock(wraps=Packer())
    packer.pack.return_value = None
    averager, link, model = connect(WHOLE, packer=packer, **WITH_RESIDUAL)
    model.parameters += torch.tensor([7.0, 2.25])  # int4 has the levels -7 to 7
    averager.send(0, 1)
    assert link.list_updates() == [(1, ())]
    assert model.parameters.tolist() == pytest.approx([7, 2])
    assert averager.changed == [slice(0, 2)] * 2  # by the welcome, and by this


@pytest.mark.parametrize(("is_given_up", "expected"), [(False, [7, 2]), (True, [0, 0])])
def test_a_new_pace_returns_a_change_unless_the_worker_has_given_it_up(is_given_up, expected):
    averager, link, model = connect(WHOLE, **WITH_RESIDUAL)
    model.parameters += torch.tensor([7.0, 2.25])
    averager.send(0, 1)
    if is_given_up:
        averager.drop_progress(100)
    link.pace = vary(WHOLE, number=1)
    link.queue_result(1)
    run(averager.handle_next())
    assert model.parameters.tolist() == pytest.approx(expected)


def test_a_packer_learns_of_merges_and_frees_the_fragments_that_the_server_drops():
    packer = Mock(wraps=Packer())
    averager, link, _ = connect(Pace(period=1, fragments=3), entries=3, packer=packer)
    averager.answer(1)
    packer.read_notices.return_value = [2, 5]
    link.queue_result(1, used=(1,))
    run(averager.handle_next())
    averager.answer(2)
    assert link.list_updates()[-1] == (2, (1, 2))
    assert [each.args[0] for each in packer.note_merge.call_args_list] == [1]


def test_a_packer_can_forbid_the_upload_of_the_model():
    packer = Mock(wraps=Packer())
    packer.require_public_model.side_effect = PermissionError
    averager, link, _ = connect(packer=packer)
    link.queued.append(Packet(WantsModel()))
    with pytest.raises(PermissionError):
        run(averager.handle_next())
    assert link.sent == []


def test_a_worker_keeps_its_progress_on_top_of_a_downloaded_model():
    averager, link, model = connect()
    model.parameters += torch.tensor([1.0, 2.0])
    link.model["parameters"] += 10
    link.queue_welcome(tensors=link.model)
    run(averager.handle_next())
    assert model.parameters.tolist() == [11, 12]
