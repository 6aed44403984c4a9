"""The members of a federation's loop that depend on the worker's processes."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from quorate.core.errors import QuorateError, QuorateWarning
from tests.loops.federation.worker.stand_ins import Group


def test_a_worker_counts_the_samples_of_all_its_processes(make_process):
    group = Group()
    group.set_batch_sizes = Mock()
    process = make_process().join(group)
    assert process.loop.shares == (3, 5)
    for sizes in ([4], [4, -1], [1, 2, 3]):
        with pytest.raises(QuorateError, match="2 processes"):
            process.loop.set_batch_sizes(sizes)
    for sizes in ([0, 4], [2, 7]):
        process.loop.set_batch_sizes(sizes)
        group.set_batch_sizes.assert_called_with(sizes)
        process.step()
    assert [each["samples"] for each in process.rounds.updates] == [4, 9]


def test_gradients_and_buffers_are_exchanged_within_the_worker(make_process):
    group = Group()
    group.exchange = Mock()
    group.begin_batch = Mock()
    for loop in (make_process().join().loop, make_process().join(group).loop):
        loop.begin_batch()
        loop.exchange()
        loop.exchange(is_scaled=True)
    assert [each.args for each in group.exchange.call_args_list] == [(False,), (True,)]
    group.begin_batch.assert_called_once()


def test_a_framework_saves_the_servers_model_on_the_first_process(make_process):
    first = Group()
    for group, bias in [(first, 0), (Group(first), 0.5)]:
        process = make_process().join(group)
        process.step()
        with process.loop._save_on_any():
            assert process.model.bias == bias


def test_a_checkpoint_has_the_servers_model_which_lacks_the_last_steps(make_process):
    process = make_process().join()
    process.step()
    with process.loop.checkpoint():
        assert process.model.state_dict()["bias"] == 0
    with pytest.warns(QuorateWarning, match="before the last average"):
        process.leave()


@pytest.mark.parametrize("when", ["nested", "after the run", "after an error"])
def test_averaged_needs_no_other_process_if_there_is_nothing_to_load(make_process, when):
    group = Group()
    process = make_process().join(group)
    process.step(ends_run=when == "after the run")
    if when == "nested":
        process.cleanup.enter_context(process.loop.common())
    if when == "after an error":
        assert not process.loop.__exit__(ValueError, ValueError(), None)
    group.sent.clear()
    with process.loop.averaged():
        assert not group.sent


def test_a_state_cannot_be_loaded_and_train_needs_audits(make_process):
    loop = make_process().join().loop
    with pytest.raises(QuorateError, match="load_state_dict"):
        loop.load_state_dict({})
    with pytest.raises(QuorateError, match="no steps to make"):
        loop.train()
