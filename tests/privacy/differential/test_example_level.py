import pytest
import torch
from torch import nn
from torch.nn.utils.rnn import pack_sequence, pad_sequence
from torch.utils.data import default_collate

from quorate.core.errors import RecipeError
from quorate.core.layout import Layout
from quorate.core.prng import Rand
from quorate.privacy.differential import example_level
from quorate.privacy.differential.example_level import PrivateGradient, check_model, poisson_batches, take_examples
from quorate.privacy.differential.randomness import keyed_stream
from quorate.tasks import Data, own_loss
from quorate.tasks.data.samples import Samples
from quorate.training.gradient import Batch, Gradient, Objective, TaskError

X, Y = torch.randn(20, 3, generator=Rand(1).generator()), torch.arange(20) % 2


def gradient_of(model, l2=0.0, loss=nn.functional.cross_entropy):
    objective = Objective(model, loss, l2)
    return Gradient(objective, Layout.from_module(objective), Data(X, Y))


def small_model():
    torch.nn.init.normal_((layer := nn.Linear(3, 2)).weight, generator=Rand(2).generator())
    return nn.Sequential(layer, nn.Dropout(0.0))


@pytest.mark.parametrize("l2", [0.0, 0.1])
def test_examples_are_clipped_one_by_one(l2):
    """The slow way: one batch of one example after the other."""
    gradient, clip = gradient_of(small_model()), 0.4
    parameters, expected, norms = gradient.layout.flatten(gradient.objective), 0, []
    for place in range(20):
        _, one = gradient(parameters, Batch(torch.tensor([place]), 1, (), Rand(0)))
        norms.append(float(one.norm()))
        expected = expected + one * min(1.0, clip / norms[-1])
    assert min(norms) < clip < max(norms)
    private = PrivateGradient(gradient_of(small_model(), l2), clip, 0.0, 10, keyed_stream(bytes(32)))
    loss, found = private.compute_for_examples(parameters, X, Y)
    assert torch.allclose(found, expected / 10 + l2 * parameters, atol=1e-6)
    assert loss == pytest.approx(gradient(parameters, Batch(torch.arange(20), 20, (), Rand(0)))[0], abs=1e-6)


def test_an_empty_batch_is_pure_noise():
    gradient = gradient_of(small_model())
    private = PrivateGradient(gradient, 1.0, 2.0, 4, keyed_stream(bytes(32)))
    (empty,) = private.prepend_placeholder([torch.empty(0, dtype=torch.int64)])
    loss, found = private(gradient.layout.flatten(gradient.objective), Batch(empty, 1, (), Rand(0)))
    assert loss == 0
    assert 0 < found.norm() < 5


@pytest.mark.integration
def test_each_example_is_in_a_batch_with_the_same_probability():
    batches = poisson_batches(torch.arange(100, 120), 5000, 5, keyed_stream(bytes(32)))
    counts = torch.cat(batches).bincount()[100:]
    assert counts.double().mean() / 5000 == pytest.approx(0.25, abs=0.01)
    assert (counts - 1250).abs().max() < 5 * (5000 * 0.25 * 0.75) ** 0.5
    assert torch.tensor([len(batch) for batch in batches]).double().var() == pytest.approx(20 * 0.25 * 0.75, rel=0.1)


def test_batch_normalisation_is_refused_with_its_replacement():
    with pytest.raises(RecipeError, match="`1` is a BatchNorm2d") as caught:
        check_model(nn.Sequential(nn.Conv2d(3, 24, 3), nn.BatchNorm2d(24)))
    assert caught.value.hint == "replace it by torch.nn.GroupNorm(8, 24)"
    check_model(nn.Sequential(nn.Conv2d(3, 24, 3), nn.GroupNorm(8, 24)))


def test_a_model_that_branches_on_values_gets_the_same_gradients():
    def branching(output, y):
        return nn.functional.cross_entropy(output, y) if output.sum().item() < 1e9 else output.sum()

    model, found = small_model(), []
    for loss in (nn.functional.cross_entropy, branching):
        gradient = gradient_of(model, loss=loss)
        private = PrivateGradient(gradient, 0.4, 0.0, 10, keyed_stream(bytes(32)))
        found.append(private.compute_for_examples(gradient.layout.flatten(gradient.objective), X, Y))
    assert found[1][0] == pytest.approx(found[0][0])
    assert torch.allclose(found[1][1], found[0][1], atol=1e-6)


def test_a_loss_without_a_gradient_for_each_example_is_explained():
    gradient = gradient_of(small_model(), loss=lambda output, y: output)
    private = PrivateGradient(gradient, 1.0, 1.0, 4, keyed_stream(bytes(32)))
    with pytest.raises(TaskError, match="each example by itself") as caught:
        private.compute_for_examples(gradient.layout.flatten(gradient.objective), X, Y)
    assert "batch of one example" in caught.value.hint


def test_as_many_examples_are_computed_at_a_time_as_fit_into_memory(monkeypatch):
    gradient = gradient_of(small_model())
    private, parameters = (
        PrivateGradient(gradient, 0.4, 0.0, 10, keyed_stream(bytes(32))),
        gradient.layout.flatten(gradient.objective),
    )
    whole, sizes, of_part = private.compute_for_examples(parameters, X, Y), [], PrivateGradient._per_example

    def counted(self, parameters, x, y):
        sizes.append(len(y))
        return of_part(self, parameters, x, y)

    monkeypatch.setattr(PrivateGradient, "_per_example", counted)
    monkeypatch.setattr(example_level, "_ACTIVATIONS", 7 * private._bytes_of_one(parameters, X, Y))
    parts = private.compute_for_examples(parameters, X, Y)
    assert sizes == [7, 7, 6]
    assert torch.allclose(parts[1], whole[1], atol=1e-6)


@pytest.mark.parametrize("clip_norm", [0.1, 5.0])
def test_the_noise_has_the_deviation_of_the_paper(clip_norm):
    """Abadi et al. (2016), algorithm 1: the noise multiplier times the clip norm, over the expected batch size."""
    gradient = gradient_of(nn.Sequential(nn.Linear(3, 2500)))
    private = PrivateGradient(gradient, clip_norm, 2.0, 4, keyed_stream(bytes(32)))
    (empty,) = private.prepend_placeholder([torch.empty(0, dtype=torch.int64)])
    _, noise = private(gradient.layout.flatten(gradient.objective), Batch(empty, 1, (), Rand(0)))
    assert float(noise.std()) == pytest.approx(2.0 * clip_norm / 4, rel=0.03)


def summed(dataset, collate, indices):
    """Return the sum of the clipped gradients of some samples."""
    model = nn.Sequential(nn.AdaptiveAvgPool1d(3), small_model())
    nn.init.zeros_(model[1][0].bias)
    objective = Objective(model, nn.functional.cross_entropy, 0.0)
    gradient = Gradient(objective, Layout.from_module(objective), Samples(dataset, collate))
    private = PrivateGradient(gradient, 0.1, 0.0, 1, keyed_stream(bytes(32)))
    (marked,) = private.prepend_placeholder([torch.tensor(indices, dtype=torch.int64)])
    return private(gradient.layout.flatten(objective), Batch(marked, len(marked), (), Rand(0)))[1]


def centred(samples):
    x, y = default_collate(samples)
    return x - x.mean(), y


def padded(samples):
    return pad_sequence([x for x, _ in samples], batch_first=True), torch.stack([y for _, y in samples])


@pytest.mark.parametrize(("collate", "outlier"), [(centred, torch.full((3,), 100.0)), (padded, torch.ones(30))])
def test_a_collate_function_cannot_let_one_example_change_the_others(collate, outlier):
    dataset = [*zip(X, Y, strict=True), (outlier, Y[0])]
    difference = summed(dataset, collate, range(21)) - summed(dataset, collate, range(20))
    assert torch.allclose(difference, summed(dataset, collate, [20]), atol=1e-6)
    assert not summed(dataset, collate, []).any()


def test_the_samples_of_one_example_are_clipped_together():
    dataset = list(zip(X, Y, strict=True))
    twice = summed(dataset, lambda samples: default_collate(2 * samples), [4, 5])
    torch.testing.assert_close(twice, summed(dataset, default_collate, [4, 5]))


def test_a_model_that_writes_to_its_parameters_is_refused():
    class Rescaling(nn.Linear):
        def forward(self, x):
            self.weight.data.mul_(0.5 if x.sum().item() > 0 else 1.0)
            return super().forward(x)

    gradient = gradient_of(Rescaling(3, 2))
    private = PrivateGradient(gradient, 1.0, 1.0, 4, keyed_stream(bytes(32)))
    with pytest.raises(RecipeError, match="changes its parameters"):
        private.compute_for_examples(gradient.layout.flatten(gradient.objective), X, Y)
    with pytest.raises(RecipeError, match="`0` has `max_norm`"):
        check_model(nn.Sequential(nn.Embedding(5, 2, max_norm=1.0)))


def test_a_model_that_writes_to_a_buffer_is_refused():
    model = nn.Linear(3, 2)
    model.register_buffer("seen", torch.zeros(()))
    model.register_forward_pre_hook(lambda module, given: given[0] + module.seen.add_(given[0].sum()))
    gradient = gradient_of(model)
    private = PrivateGradient(gradient, 1.0, 1.0, 4, keyed_stream(bytes(32)))
    with pytest.raises(TaskError, match="writes to its own tensors"):
        private.compute_for_examples(gradient.layout.flatten(gradient.objective), X, Y)


@pytest.mark.integration
def test_packed_sequences_give_the_plain_gradient_if_nothing_is_clipped():
    class Packed(nn.GRU):
        def forward(self, x):
            return super().forward(pack_sequence(list(x[..., None])))[1][0]

    model = Packed(1, 2)
    expected = torch.autograd.grad(nn.functional.cross_entropy(model(X), Y), list(model.parameters()))
    gradient = gradient_of(model)
    private = PrivateGradient(gradient, 1e3, 0.0, len(Y), keyed_stream(bytes(32)))
    _, found = private.compute_for_examples(gradient.layout.flatten(gradient.objective), X, Y)
    torch.testing.assert_close(found, nn.utils.parameters_to_vector(expected))


def compute_private(model, loss, data, clip_norm=1e3):
    """Return the mean loss and the sum of the clipped gradients of all examples, at parameters of 1."""
    objective = Objective(model, loss, 0.0)
    gradient = Gradient(objective, Layout.from_module(objective), data)
    private = PrivateGradient(gradient, clip_norm, 0.0, 1, keyed_stream(bytes(32)))
    (marked,) = private.prepend_placeholder([torch.arange(len(data))])
    return private(torch.ones_like(gradient.layout.flatten(objective)), Batch(marked, len(marked), (), Rand(0)))


def add_outputs(output, y):
    return output.sum()


def as_batches(*batches):
    return Samples(range(len(batches)), lambda rows: batches[rows[0]])


def test_examples_are_joined_only_if_each_of_their_tensors_has_one_row_of_the_same_shape():
    shapes = [(2, 3), (1, 3), (1, 4), (2, 3), (1, 3)]
    batches = [({"a": X[:1], "b": torch.ones(each)}, torch.tensor([place])) for place, each in enumerate(shapes)]
    groups = take_examples(as_batches(*batches), torch.arange(5), Rand(0), ())
    assert [(x["b"].shape, y.tolist()) for x, y in groups] == [
        ((2, 3), [1, 4]),
        ((1, 4), [2]),
        ((2, 3), [0]),
        ((2, 3), [3]),
    ]


def test_gradients_in_bfloat16_are_added_without_rounding(monkeypatch):
    monkeypatch.setattr(example_level, "_MEMORY", 1)
    x = torch.tensor([[256], [1], [1]], dtype=torch.bfloat16)  # 257 would be rounded to 256
    loss, found = compute_private(nn.Linear(1, 1, bias=False).bfloat16(), add_outputs, Data(x, Y[:3]))
    assert (loss, found.item(), found.dtype) == (258 / 3, 258, torch.bfloat16)


def test_sparse_embeddings_have_dense_gradients():
    data = as_batches((torch.tensor([[0, 2], [2, 2]]), Y[:2]))
    for kind in (nn.Embedding(3, 1, sparse=True), nn.EmbeddingBag(3, 1, mode="sum", sparse=True)):
        assert compute_private(kind, add_outputs, data)[1].tolist() == [1, 0, 3]


def test_an_example_whose_loss_is_constant_has_no_gradient():
    def loss(output, y):
        return output.sum() if y.item() else torch.zeros(())

    with torch.no_grad():
        _, found = compute_private(nn.Linear(3, 1, bias=False), loss, Data(X[:4], Y[:4]))
    torch.testing.assert_close(found, X[1] + X[3])


def test_the_label_that_a_model_shifts_away_does_not_count(monkeypatch):
    class Shifting(nn.Embedding):
        def forward(self, x, labels):
            logits = super().forward(x)
            shifted = nn.functional.pad(labels[:, 1:], (0, 1), value=-100)
            return logits, nn.functional.cross_entropy(logits.flatten(0, 1), shifted.flatten())

    monkeypatch.setattr(example_level, "compute_normalizer", lambda loss, y, model=None: y[:, 1:].numel())
    tokens = torch.zeros(2, 4, dtype=torch.int64)
    _, found = compute_private(Shifting(1, 2), own_loss, Data(tokens, tokens))
    assert found.tolist() == pytest.approx([-1, 1])  # each of two examples has (0.5 - 1, 0.5)


@pytest.mark.parametrize("write", [lambda model: model.plain.add_(1), lambda model: model.seen.data.add_(1)])
def test_a_write_to_an_attribute_or_to_a_buffers_data_is_refused(write):
    model = nn.Linear(3, 2)
    model.plain = torch.zeros(())
    for name in ("seen", "constant"):
        model.register_buffer(name, torch.zeros(()))
    with torch.inference_mode():
        model.cached = torch.zeros(())
    data = as_batches((X[:2], Y[:2]))
    compute_private(model, add_outputs, data)
    model.register_forward_pre_hook(lambda module, given: given[0] + write(module))
    with pytest.raises(TaskError, match="writes to its own tensors"):
        compute_private(model, add_outputs, data)


def test_dropout_is_active_again_after_an_evaluation():
    gradient = gradient_of(nn.Sequential(nn.Linear(3, 2), nn.Dropout(1.0)))
    gradient.objective.eval()
    private = PrivateGradient(gradient, 1.0, 0.0, 4, keyed_stream(bytes(32)))
    assert not private.compute_for_examples(gradient.layout.flatten(gradient.objective), X, Y)[1].any()


def test_the_gradients_of_a_pass_fit_into_memory(monkeypatch):
    monkeypatch.setattr(example_level, "_MEMORY", 7 * 8)
    private = PrivateGradient(gradient_of(small_model()), 1.0, 0.0, 4, keyed_stream(bytes(32)))
    passes = private._iterate_gradients(torch.ones(8), [(X, Y)])
    assert [(len(gradients), len(targets)) for gradients, _, targets in passes] == [(7, 7), (7, 7), (6, 6)]
