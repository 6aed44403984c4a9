"""Data as people have them: arrays, data sets with transforms, loaders with collation, mappings, ragged sequences."""

from __future__ import annotations

import itertools
import random

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    IterableDataset,
    Subset,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
    default_collate,
)

from quorate.core.errors import DataError
from quorate.core.prng import Rand
from quorate.core.registry import attribute
from quorate.tasks import Data, Task, accuracy, accuracy_of_probabilities
from quorate.tasks.common.split_options import SplitOptions, use_split_options
from quorate.tasks.data.samples import Samples, convert_to_data
from quorate.tasks.partitions import class_indices
from tests.tiny import randn, training

X, Y = randn(40, 6), torch.arange(40) % 3


class Augmented(Dataset):
    """Adds noise of all three global generators to each sample."""

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        noise = torch.randn(6) + np.random.normal() + random.random()
        return X[index] + 0.1 * noise, int(Y[index])


def task_of(train, test=None, model=lambda: nn.Linear(6, 3)):
    return Task(model, functional.cross_entropy, train, train if test is None else test, {"accuracy": accuracy})


@pytest.mark.parametrize(
    "given",
    [
        (X, Y),
        (X.double().numpy(), Y.int().numpy()),
        Data(X.tolist(), Y.tolist()),
        TensorDataset(X, Y),
        DataLoader(TensorDataset(X, Y), batch_size=7, shuffle=True),
        [(x, y) for x, y in zip(X, Y, strict=True)],
        [{"input": x, "label": y} for x, y in zip(X, Y, strict=True)],
        Subset(TensorDataset(torch.cat([X, X]), torch.cat([Y, Y])), range(40)),
    ],
)
def test_all_kinds_give_the_same_training(given):
    expected, made = training(task_of(Data(X, Y))), training(task_of(given))
    batch = made.batch(1, 0, 8)
    for one, other in zip(
        expected.gradient(expected.initial(), batch), made.gradient(made.initial(), batch), strict=True
    ):
        assert torch.equal(torch.as_tensor(one), torch.as_tensor(other))
    assert made.evaluate(made.initial()) == pytest.approx(expected.evaluate(expected.initial()))


def test_transforms_draw_from_the_streams_of_the_run():
    made, again = training(task_of(Augmented())), training(task_of(Augmented()))
    batch, later = made.batch(0, 0, 8), made.batch(0, 1, 8)
    torch.manual_seed(5), random.seed(5), np.random.seed(5)
    states = torch.get_rng_state(), random.getstate(), np.random.get_state()[1].tolist()
    first = made.gradient(made.initial(), batch)[1]
    again.gradient(again.initial(), later)
    assert torch.equal(first, again.gradient(again.initial(), batch)[1])
    same_samples = later._replace(indices=batch.indices)
    assert not torch.equal(first, again.gradient(again.initial(), same_samples)[1])
    assert torch.equal(states[0], torch.get_rng_state())
    assert states[1:] == (random.getstate(), np.random.get_state()[1].tolist())


def test_ragged_sequences_are_collated_by_their_owner():
    sequences = [(torch.arange(1 + index % 5), index % 2) for index in range(30)]

    def collate(samples):
        inputs = nn.utils.rnn.pad_sequence([each for each, _ in samples], batch_first=True)
        return {"tokens": inputs, "lengths": torch.tensor([len(each) for each, _ in samples])}, torch.tensor(
            [label for _, label in samples]
        )

    class Recurrent(nn.Module):
        def __init__(self):
            super().__init__()
            self.embedding, self.gru, self.head = nn.Embedding(5, 4), nn.GRU(4, 4, batch_first=True), nn.Linear(4, 2)

        def forward(self, tokens, lengths):
            packed = nn.utils.rnn.pack_padded_sequence(
                self.embedding(tokens), lengths, batch_first=True, enforce_sorted=False
            )
            return self.head(self.gru(packed)[1][0])

    made = training(task_of(DataLoader(sequences, collate_fn=collate), model=Recurrent))
    loss, gradient = made.gradient(made.initial(), made.batch(0, 0, 8))
    assert loss > 0
    assert gradient.abs().sum() > 0
    assert made.evaluate(made.initial())["test_loss"] == pytest.approx(0.7, abs=0.2)


def test_several_inputs_are_several_arguments():
    class Sum(nn.Module):
        def __init__(self):
            super().__init__()
            self.linear = nn.Linear(6, 3)

        def forward(self, one, other):
            return self.linear(one + other)

    made = training(task_of(TensorDataset(X, X, Y), model=Sum))
    assert made.gradient(made.initial(), made.batch(0, 0, 8))[1].abs().sum() > 0


class Endless(IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return iter(self.samples)


def test_iterable_data_sets_are_read_once():
    samples = Task(None, None, Endless([(x, y) for x, y in zip(X, Y, strict=True)]), (X, Y)).train
    assert len(samples) == 40
    assert torch.equal(samples.y, Y)


def test_labels_are_found_without_reading_the_images():
    class Images(Dataset):
        targets = Y.tolist()

        def __len__(self):
            return 40

        def __getitem__(self, index):
            raise AssertionError("read")

    assert torch.equal(class_indices(Samples(Subset(Images(), range(10, 40))), "dirichlet"), Y[10:])


@pytest.mark.parametrize(
    ("given", "message"),
    [
        (X, "`train` is a Tensor without targets\nhint: give tensors or arrays as `(x, y)`"),
        ("a file", "`train` is a str without targets"),
        ([], "`list` holds no samples"),
        (3, "`train` is a int"),
        ((X, Y[:3]), "must hold one entry per sample, but hold 40, 3"),
        ((X.numpy(), ["a"] * 40), "`y` must hold numbers"),
    ],
)
def test_other_data_are_refused_with_a_hint(given, message):
    with pytest.raises(DataError) as error:
        task_of(given, (X, Y))
    assert message in str(error.value)


def test_batches_without_targets_are_refused():
    with pytest.raises(DataError, match=r"a batch must be \(inputs, targets\), but `list` gives a mapping of image"):
        Samples([{"image": X[0]}]).take(torch.tensor([0]), Rand(0))


def test_binary_classifiers_have_an_accuracy():
    y = torch.tensor([[1.0], [0.0], [1.0]])
    assert accuracy(torch.tensor([[2.0], [-1.0], [-3.0]]), y) == pytest.approx(2 / 3)
    assert accuracy(torch.tensor([2.0, -1.0, -3.0]), y[:, 0].long()) == pytest.approx(2 / 3)
    assert accuracy_of_probabilities(torch.tensor([0.9, 0.2, 0.3]), y[:, 0]) == pytest.approx(2 / 3)


@pytest.mark.processes
def test_background_processes_read_the_same_batches():
    loaders = [DataLoader(Augmented(), num_workers=number) for number in (0, 2)]
    here, ahead = (training(task_of(loader)) for loader in loaders)
    for step in range(4):
        one, other = (made.gradient(made.initial(), made.batch(1, step, 8)) for made in (here, ahead))
        assert torch.equal(one[1], other[1])
    assert ahead.train._loader._pending


class Frame:
    """A data frame, as far as tasks use it; its memory is read-only, as pandas lends it."""

    def __init__(self, columns):
        self.columns = columns

    def __len__(self):
        return 40

    def __array__(self, dtype=None, copy=None):
        array = np.arange(40.0 * len(self.columns)).reshape(40, -1)
        array.setflags(write=False)
        return array


@pytest.mark.filterwarnings("error")
def test_data_frames_keep_the_names_of_their_columns_which_must_have_one_order():
    task = task_of((Frame(["age", "ward_a"]), Y), (Frame(["Age", "ward_a"]), Y))
    assert task.train.columns == ["age", "ward_a"]
    assert task.train.x.shape == (40, 2)
    with pytest.raises(
        DataError, match="column `age` is at position 1 in the training data, but at 2 in the test data"
    ):
        task_of((Frame(["age", "bmi"]), Y), (Frame(["bmi", "age"]), Y))


class Mixed(Frame):
    """A data frame with numbers and truth values, as `get_dummies` returns it: as an array, it has objects."""

    dtypes = (np.dtype("float64"), np.dtype("bool"))

    def __array__(self, dtype=None, copy=None):
        return super().__array__().astype(object)

    def to_numpy(self, dtype):
        return np.array(self).astype(dtype)


def test_numbers_and_truth_values_of_a_data_frame_are_taken_together():
    assert task_of((Mixed(["age", "ward_a"]), Y), (Mixed(["age", "ward_a"]), Y)).train.x.dtype == torch.float32


IMPORTED = """
from torch.utils.data import SequentialSampler, default_collate, DataLoader, Dataset
from beside import pixel


class Images(Dataset):
    def __len__(self):
        return 8

    def __getitem__(self, index):
        return pixel(index), index


loader = DataLoader(Images(), num_workers=1)
"""


@pytest.mark.processes
def test_background_processes_import_the_script_of_a_data_set(tmp_path):
    (tmp_path / "beside.py").write_text("import torch\n\n\ndef pixel(index):\n    return torch.tensor([index + 0.5])\n")
    (tmp_path / "own.py").write_text(IMPORTED)
    samples = convert_to_data(attribute("task", "own.py:loader", tmp_path), "train")
    samples.expect(torch.tensor([3, 1]), Rand(0), ("x",))
    expected, (x, y) = samples._loader.take(torch.tensor([3, 1]), Rand(0).seed, ("x",))
    assert expected
    assert (x.tolist(), y.tolist()) == ([[3.5], [1.5]], [3, 1])


def test_unpicklable_loader_falls_back_to_the_main_process():
    samples = convert_to_data(DataLoader(TensorDataset(X, Y), collate_fn=lambda batch: (X, Y), num_workers=1), "train")
    with pytest.warns(UserWarning, match="read without background processes.*lambda"):
        samples.expect(torch.tensor([0]), Rand(0), ())
    assert samples.take(torch.tensor([0]), Rand(0))[0] is X


@pytest.mark.parametrize("wrapped", [TensorDataset(X, Y), Subset(TensorDataset(X, Y), range(40))])
def test_subset_sampler_restricts_the_samples(wrapped):
    chosen = convert_to_data(DataLoader(wrapped, sampler=SubsetRandomSampler([5, 3, 8])), "test")
    assert len(chosen) == 3
    assert torch.equal(next(iter(chosen.batches(3)))[0], X[[5, 3, 8]])


@pytest.mark.parametrize("wrapped", [TensorDataset(X, Y), Subset(TensorDataset(X, Y), range(40))])
def test_a_weighted_sampler_decides_how_often_workers_draw_a_sample(wrapped):
    weights = torch.tensor([0.0, 1.0, 3.0])[Y]
    made = training(task_of(DataLoader(wrapped, sampler=WeightedRandomSampler(weights, 40))), size=1)
    drawn = Y[torch.cat([made.batch(0, step, 8).indices for step in range(400)])].bincount()
    assert drawn[0] == 0
    assert float(drawn[2] / drawn[1]) == pytest.approx(3, rel=0.2)


class Draws:
    """A sampler whose epochs come from a function."""

    def __init__(self, draw):
        self.draw = draw

    def __iter__(self):
        return iter(self.draw())


def shuffle(indices):
    return torch.tensor(indices)[torch.randperm(len(indices))].tolist()


@pytest.mark.parametrize("what", ["train", "test"])
@pytest.mark.parametrize(
    ("option", "draw", "used"),
    [
        ("sampler", lambda: reversed(range(10)), range(10)),
        ("sampler", lambda: itertools.cycle(range(10)), range(10)),
        ("sampler", lambda: shuffle([7, 2, 4]), [2, 4, 7]),
        ("sampler", lambda: shuffle([*range(10), 9, 9]), [*range(10), 9, 9]),
        ("batch_sampler", lambda: torch.randperm(10)[:8].view(2, 4).tolist(), range(10)),
        ("batch_sampler", lambda: [[5, 1], [3]], [1, 3, 5]),
    ],
    ids=["another order", "endless", "subset", "oversampled", "last batch dropped", "subset in batches"],
)
def test_a_user_defined_sampler_decides_which_samples_are_used(option, draw, used, what):
    torch.manual_seed(0)
    loader = DataLoader(TensorDataset(torch.arange(10.0), torch.arange(10)), **{option: Draws(draw)})
    assert convert_to_data(loader, what).y.tolist() == list(used)


def test_a_sampler_that_workers_cannot_reproduce_is_refused_except_in_a_stored_run():
    loader = DataLoader(TensorDataset(X, Y), sampler=Draws(lambda: torch.randint(20, (40,))))
    with pytest.raises(DataError, match=r"the Draws of `train` draws other samples.*\nhint: .*WeightedRandomSampler"):
        convert_to_data(loader, "train")
    with use_split_options(SplitOptions(before_0_10=True)):
        assert torch.equal(convert_to_data(loader, "train").x, X)


def test_images_without_targets_are_their_own_targets():
    for given in (TensorDataset(X), DataLoader(TensorDataset(X), collate_fn=default_collate), list(X)):
        x, y = convert_to_data(given, "train").take(torch.tensor([4, 2]), Rand(0))
        assert torch.equal(x, X[[4, 2]])
        assert torch.equal(x, y)


def test_samples_that_a_loader_mixes_are_divided_by_their_own_labels():
    def mixup(batch):
        x, y = default_collate(batch)
        return (x + x.flip(0)) / 2, (nn.functional.one_hot(y, 3) + nn.functional.one_hot(y.flip(0), 3)) / 2

    samples = convert_to_data(DataLoader(TensorDataset(X, Y), collate_fn=mixup), "train")
    assert samples.take(torch.arange(4), Rand(0))[1].shape == (4, 3)
    assert torch.equal(class_indices(samples, "dirichlet"), Y)


class Rows(Dataset):
    """Is read by single positions or, as from a data base, by lists of them."""

    def __len__(self):
        return len(X)

    def __getitem__(self, places):
        return X[places].numpy(), Y[places]


class Named(Rows):
    def __getitem__(self, places):
        return dict(zip(("inputs", "labels"), super().__getitem__(places), strict=True))


class Streamed(IterableDataset):
    """Yields batches of 8."""

    def __iter__(self):
        return iter(zip(X.split(8), Y.split(8), strict=True))


@pytest.mark.parametrize("chosen", [[5, 3, 8], range(2, 5)])
@pytest.mark.parametrize("own", [TensorDataset(X, Y), Rows(), Named()])
def test_a_loader_gives_the_samples_that_torch_takes(own, chosen):
    """Without a batch size, the sampler may choose whole batches, which are converted and not collated."""
    in_batches = BatchSampler(SubsetRandomSampler(chosen), 2, False)
    loaders = [DataLoader(own, sampler=chosen), DataLoader(own, batch_sampler=in_batches)]
    for loader in [*loaders, DataLoader(own, batch_size=None, sampler=in_batches)]:
        samples = convert_to_data(loader, "train")
        assert len(samples) == 3
        x, y = samples.take(torch.tensor([2, 0]), Rand(0))
        assert torch.equal(x, X[[chosen[2], chosen[0]]])
        assert torch.equal(y, Y[[chosen[2], chosen[0]]])


def test_batches_that_a_data_set_makes_are_divided():
    samples = convert_to_data(DataLoader(Streamed(), batch_size=None), "train")
    assert len(samples) == len(X)
    x, y = samples.take(torch.tensor([9, 2]), Rand(0))
    assert torch.equal(x, X[[9, 2]])
    assert torch.equal(y, Y[[9, 2]])
    single = convert_to_data(
        DataLoader(Rows(), batch_size=None, collate_fn=lambda sample: (2 * sample[0], sample[1])), "train"
    )
    assert torch.equal(single.take(torch.tensor([9, 2]), Rand(0))[0], 2 * X[[9, 2]])
