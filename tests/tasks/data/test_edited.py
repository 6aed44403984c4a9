"""An attack changes lazily read samples as it would change two tensors."""

import pytest
import torch
from torch.utils.data import default_collate

from quorate.core.errors import DataError
from quorate.core.prng import Rand
from quorate.tasks.data import Data
from quorate.tasks.data.edited import append_samples, edit_samples
from quorate.tasks.data.samples import Samples

PAIRS = [(torch.tensor([10.0 + each]), each) for each in range(4)]
POSITIONS = torch.tensor([3, 0, 2])


def attack(data):
    """Change the first of three inputs, and the second target."""
    return Data(data.x * torch.tensor([[-1], [1], [1]]), data.y + torch.tensor([0, 7, 0]))


def shift_targets(data):
    return Data(data.x, data.y + 5)


def take(data, indices):
    x, y = data.take(torch.tensor(indices), Rand(0))
    return x.flatten().tolist(), y.tolist()


@pytest.mark.parametrize("data", [Samples(PAIRS), Data(*default_collate(PAIRS))], ids=["lazy", "tensors"])
def test_batches_have_the_changes_in_any_order(data):
    edited = edit_samples(data, POSITIONS, attack)
    assert take(edited, [2, 0, 1, 0]) == ([12, -13, 10, -13], [2, 3, 7, 3])
    assert edited.y.tolist() == [3, 7, 2]


@pytest.mark.parametrize("convert", [int, torch.tensor])
def test_single_samples_have_the_changes_and_keep_their_type(convert):
    data = Samples([(x, convert(y)) for x, y in PAIRS])
    samples = list(edit_samples(data, POSITIONS, attack).dataset)
    assert samples == [(-13, 3), (10, 7), (12, 2)]
    assert {type(y) for _, y in samples} == {type(convert(0))}


@pytest.mark.parametrize(
    "data",
    [Samples(PAIRS, lambda rows: default_collate(rows)), Samples([{"x": x, "y": y} for x, y in PAIRS])],
    ids=["own collation", "mappings"],
)
def test_only_plain_pairs_can_be_changed_before_their_collation(data):
    edited = edit_samples(data, POSITIONS, lambda given: Data(given.x, given.y.clamp(max=2)))
    assert edited.dataset[1] is data.dataset[0]
    with pytest.raises(DataError, match="before they are collated"):
        edited.dataset[0]


def test_appended_samples_keep_their_changes_and_sampling_weights():
    data = Samples(PAIRS, sampling_weights=torch.tensor([1.0, 2, 3, 4]))
    added = edit_samples(data, POSITIONS, attack)
    joined = append_samples(append_samples(data, added), added)
    assert take(joined, range(10)) == ([10, 11, 12, 13, *[-13, 10, 12] * 2], [0, 1, 2, 3, *[3, 7, 2] * 2])
    assert joined.sampling_weights.tolist() == [1, 2, 3, 4, *[4, 1, 3] * 2]


def test_unchanged_inputs_keep_their_random_transforms():
    def add_noise(rows):
        x, y = default_collate(rows)
        return x + torch.rand_like(x), y

    data = Samples(PAIRS, add_noise)
    found, _ = edit_samples(data, POSITIONS, attack).take(torch.tensor([1, 2]), Rand(4), ("step", 9))
    expected, _ = data.take(torch.tensor([0, 2]), Rand(4), ("step", 9))
    assert torch.equal(found, expected)


def test_a_batch_that_shares_memory_with_the_data_set_is_not_overwritten():
    x = torch.tensor([[3.0]])
    data = Samples([(x, torch.tensor([1]))], lambda rows: rows[0])
    edited = edit_samples(data, torch.tensor([0]), lambda given: Data(-given.x, given.y))
    assert take(edited, [0]) == ([-3], [1])
    assert x == 3


def test_moving_to_a_device_leaves_the_original_where_it_is():
    edited = edit_samples(Samples(PAIRS), POSITIONS, attack)
    for data, device in ((edited.to("meta"), "meta"), (edited, "cpu")):
        assert [each.device.type for each in data.take(torch.tensor([0]), Rand(0))] == [device] * 2


def test_inputs_of_unequal_lengths_allow_only_changes_of_targets():
    data = Samples([(torch.ones(1 + each), each) for each in range(4)])
    assert take(edit_samples(data, POSITIONS, shift_targets), [2]) == ([1, 1, 1], [7])
    with pytest.raises(DataError, match="changes inputs"):
        edit_samples(data, POSITIONS, attack)


def test_targets_of_unequal_lengths_are_refused():
    data = Samples([(x, torch.ones(1 + y)) for x, y in PAIRS])
    with pytest.raises(DataError, match="changes targets"):
        edit_samples(data, POSITIONS, shift_targets)


def test_each_appended_input_keeps_its_place_in_samples_that_are_lists():
    data = Samples(list(map(list, PAIRS)))
    added = edit_samples(data, POSITIONS, lambda given: Data(-given.x, given.y))
    assert [x for x, _ in append_samples(data, added).dataset] == [10, 11, 12, 13, -13, -10, -12]
