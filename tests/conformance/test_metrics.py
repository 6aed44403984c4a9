"""Test metrics and the test loss equal those of scikit-learn and of plain PyTorch on the whole test set."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial

import pytest
import torch
from sklearn import metrics as sklearn
from sklearn.dummy import DummyClassifier
from torch import nn
from torch.nn import functional
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, Subset, TensorDataset

import quorate
from quorate.core.errors import QuorateWarning
from quorate.core.release_rules import RULES_OF_0_9
from quorate.federated.evaluation import ClientEvaluator
from quorate.runs import final_model
from quorate.runs.diagnosis import tested
from quorate.tasks import Task, accuracy, own_loss
from quorate.tasks.clicks import log_loss
from quorate.tasks.columns import measures
from quorate.tasks.movielens import root_mean_squared_error
from quorate.training.metrics import evaluation
from quorate.training.metrics.measurement import measure_pieces
from tests.tiny import randn, training

N = 60


def randint(high, *shape, seed=0):
    return torch.randint(high, shape, generator=torch.Generator().manual_seed(seed))


class Scores(nn.Module):
    """Returns its inputs, or a function of them, so that the test knows the predictions."""

    def __init__(self, last=None):
        super().__init__()
        self.scale, self.last = nn.Parameter(torch.ones(())), last or nn.Identity()

    def forward(self, x):
        return self.last(self.scale * x)


def measure(task):
    made = training(task, size=1)
    return made.evaluate(made.initial()), made


ONE, FOUR, TOKENS, PIXELS = randn(N), randn(N, 4), randn(N, 6, 4), randn(N, 4, 3, 3)
BITS, CLASSES, LABELS = (randint(4, N) > 0).float(), randint(7, N).clamp(max=3), (randint(3, N, 4) > 0).float()
TAGS, MASKS = randint(6, N, 6).clamp(max=3), randint(6, N, 3, 3).clamp(max=3)
SOFT = functional.one_hot(CLASSES) * 0.8 + 0.05
PADDED = torch.arange(6) > randint(6, N, 1, seed=1)
VOID = randint(4, N, 3, 3, seed=1) == 0


def of_tokens(output, y, **options):
    return functional.cross_entropy(output.flatten(0, 1), y.flatten(), **options)


def masked(output, y):
    return (of_tokens(output, y, reduction="none") * (y.flatten() != 0)).sum() / (y != 0).sum()


def clamped(output, y):
    return (of_tokens(output, y.clamp(min=0), reduction="none") * (y.flatten() >= 0)).sum() / (y >= 0).sum()


def gathered(output, y):
    return -(output.log_softmax(-1).gather(-1, y[..., None])[..., 0] * (y != 0)).sum() / (y != 0).sum()


def focal(output, y):
    each = functional.cross_entropy(output, y, reduction="none")
    return ((1 - (-each).exp()) ** 2 * each).mean()


def written_out(p, y):
    return -(y * p.log() + (1 - y) * (1 - p).log()).mean()


binary = ONE > 0, BITS
classes = FOUR.argmax(1), CLASSES
tags = TOKENS.argmax(2)[~PADDED], TAGS[~PADDED]
tags_above_0 = TOKENS.argmax(2)[TAGS != 0], TAGS[TAGS != 0]
FORMS = {
    # name: inputs, last layer, targets, loss, (predictions, labels)
    "logits": (ONE, None, BITS, nn.BCEWithLogitsLoss(), binary),
    "column": (ONE[:, None], None, BITS[:, None], functional.binary_cross_entropy_with_logits, binary),
    "squeezed": (ONE[:, None], None, BITS.long(), lambda o, y: nn.BCEWithLogitsLoss()(o[:, 0], y.float()), binary),
    "sigmoid": (ONE, nn.Sigmoid(), BITS, nn.BCELoss(), binary),
    "sigmoid in the loss": (ONE, None, BITS, lambda o, y: functional.binary_cross_entropy(o.sigmoid(), y), binary),
    "sigmoid, written out": (ONE, nn.Sigmoid(), BITS, written_out, binary),
    "logits, written out": (ONE, None, BITS, lambda o, y: written_out(o.sigmoid(), y), binary),
    "squared error": (ONE, nn.Sigmoid(), BITS, nn.MSELoss(), binary),
    "smoothed bits": (ONE, None, BITS * 0.8 + 0.1, nn.BCEWithLogitsLoss(), binary),
    "signs": (ONE, None, 2 * BITS - 1, nn.SoftMarginLoss(), binary),
    "hinge": (ONE, None, 2 * BITS - 1, lambda o, y: (1 - o * y).relu().mean(), binary),
    "classes": (FOUR, None, CLASSES, functional.cross_entropy, classes),
    "log softmax": (FOUR, nn.LogSoftmax(1), CLASSES, nn.NLLLoss(), classes),
    "softmax": (FOUR, nn.Softmax(1), CLASSES, lambda o, y: functional.nll_loss(o.log(), y), classes),
    "column of classes": (FOUR, None, CLASSES[:, None], lambda o, y: functional.cross_entropy(o, y[:, 0]), classes),
    "counted from 1": (FOUR, None, CLASSES + 1, lambda o, y: functional.cross_entropy(o, y - 1), classes),
    "distances": (-FOUR, None, CLASSES, lambda o, y: functional.cross_entropy(-o, y), classes),
    "prior": (FOUR, None, CLASSES, lambda o, y: functional.cross_entropy(o + torch.arange(4), y), classes),
    "focal": (FOUR, None, CLASSES, focal, classes),
    "hardest": (
        FOUR,
        None,
        CLASSES,
        lambda o, y: nn.CrossEntropyLoss(reduction="none")(o, y).topk(2)[0].mean(),
        classes,
    ),
    "two terms": (FOUR, None, CLASSES, lambda o, y: focal(o, y) + functional.cross_entropy(o, y), classes),
    "one-hot": (FOUR, None, functional.one_hot(CLASSES).float(), functional.cross_entropy, classes),
    "one-hot, binary loss": (FOUR, None, functional.one_hot(CLASSES).float(), nn.BCEWithLogitsLoss(), classes),
    "soft": (FOUR, None, SOFT, nn.CrossEntropyLoss(), classes),
    "soft, written out": (FOUR, None, SOFT, lambda o, y: -(y * o.log_softmax(1)).sum(1).mean(), classes),
    "divergence": (FOUR, nn.LogSoftmax(1), SOFT, nn.KLDivLoss(reduction="batchmean"), classes),
    "multi-label": (FOUR, None, LABELS, nn.BCEWithLogitsLoss(), ((FOUR > 0).flatten(), LABELS.flatten())),
    "mask": (
        PIXELS[:, :1],
        None,
        (MASKS > 1).float(),
        lambda o, y: functional.binary_cross_entropy_with_logits(o.squeeze(1), y),
        ((PIXELS[:, 0] > 0).flatten(), (MASKS > 1).flatten()),
    ),
    "void pixels": (
        PIXELS,
        None,
        MASKS.masked_fill(VOID, 255),
        nn.CrossEntropyLoss(ignore_index=255),
        (PIXELS.argmax(1)[~VOID], MASKS[~VOID]),
    ),
    "tags": (TOKENS.transpose(1, 2), None, TAGS.masked_fill(PADDED, -100), functional.cross_entropy, tags),
    "tags, classes last": (TOKENS, None, TAGS.masked_fill(PADDED, -1), partial(of_tokens, ignore_index=-1), tags),
    "as many tags as classes": (
        TOKENS[:, :4],
        None,
        TAGS[:, :4],
        of_tokens,
        (TOKENS[:, :4].argmax(2).flatten(), TAGS[:, :4].flatten()),
    ),
    "ignored 0": (TOKENS, None, TAGS, partial(of_tokens, ignore_index=0), tags_above_0),
    "selected": (TOKENS, None, TAGS, lambda o, y: functional.cross_entropy(o[y != 0], y[y != 0]), tags_above_0),
    "masked": (TOKENS, None, TAGS, masked, tags_above_0),
    "clamped": (TOKENS, None, TAGS.masked_fill(PADDED, -1), clamped, tags),
    "gathered": (TOKENS, None, TAGS, gathered, tags_above_0),
    "shifted": (
        TOKENS,
        None,
        TAGS,
        lambda o, y: of_tokens(o[:, :-1], y[:, 1:]),
        (TOKENS[:, :-1].argmax(2).flatten(), TAGS[:, 1:].flatten()),
    ),
}


@pytest.mark.parametrize("name", FORMS)
def test_accuracy_and_its_baseline_equal_those_of_scikit_learn(name, monkeypatch):
    x, last, y, loss, (predicted, labels) = FORMS[name]
    task = Task(partial(Scores, last), loss, (x, y), (x, y), {"accuracy": accuracy})
    values, made = measure(task)
    expected = sklearn.accuracy_score(labels.long(), predicted.long())
    assert values["accuracy"] == pytest.approx(expected, abs=1e-12)
    assert values["test_loss"] == pytest.approx(loss(Scores(last)(x), y).item())
    baseline = DummyClassifier().fit(labels, labels.long()).score(labels, labels.long())
    assert tested.Tested.from_test_data(made).guess["accuracy"] == pytest.approx(baseline, abs=1e-12)
    monkeypatch.setattr(evaluation, "_OF_ALL", 0)
    pieces = evaluation.outputs_on(made.gradient.objective, made.task.test.batches(25))
    found = measure_pieces({"accuracy": made.task.metrics["accuracy"]}, pieces, made.task.test, exact=True)[0]
    assert found["accuracy"] == pytest.approx(expected, abs=1e-12)


@pytest.mark.parametrize(
    ("x", "y", "loss", "reason"),
    [
        (ONE, randn(N, seed=1), nn.MSELoss(), "numbers, not classes"),
        (ONE, CLASSES, lambda o, y: functional.l1_loss(o, y.float()), "numbers, not classes"),
        (FOUR.sigmoid(), FOUR.sigmoid(), nn.BCEWithLogitsLoss(), "the targets are the inputs"),
        (FOUR, TAGS, lambda o, y: (o.sum(1) - y.sum(1)).abs().mean(), "does not show"),
    ],
)
def test_accuracy_is_left_out_with_the_reason(x, y, loss, reason):
    values, made = measure(Task(Scores, loss, (x, y), (x, y), {"accuracy": accuracy}))
    assert values.keys() == {"test_loss"}
    assert reason in made.task.notes[-1]


def test_a_note_says_what_accuracy_counts():
    x, last, y, loss, _ = FORMS["void pixels"]
    _, made = measure(Task(partial(Scores, last), loss, (x, y), (x, y), {"accuracy": accuracy}))
    assert made.task.notes == [
        "accuracy: the class with the largest score is predicted; each label of a sample counts by itself; labels 255"
        " do not count"
    ]


SENTENCES = [(randn(2 + i // 60, 4, seed=i), 1 + randint(3, 2 + i // 60, seed=i)) for i in range(300)]


def collate(samples, padding):
    x, y = zip(*samples, strict=True)
    return pad_sequence(x, batch_first=True), pad_sequence(y, batch_first=True, padding_value=padding)


def sentences(padding):
    return DataLoader(SENTENCES, collate_fn=partial(collate, padding=padding))


@pytest.mark.parametrize(
    ("padding", "loss"),
    [
        (-100, of_tokens),
        (-100, partial(of_tokens, weight=torch.tensor([1.0, 5.0, 0.2, 1.0]))),
        (0, masked),
        (0, gathered),
    ],
)
def test_batches_of_different_lengths_are_measured_as_one(padding, loss):
    seen = []

    def f1(output, y):
        seen.append(len(y))
        return sklearn.f1_score(y[y != padding], output.argmax(2)[y != padding], average="macro")

    values, _ = measure(Task(Scores, loss, sentences(padding), sentences(padding), {"f1": f1, "accuracy": accuracy}))
    assert seen == [300]
    x, y = collate(SENTENCES, padding)
    assert values["f1"] == pytest.approx(f1(x, y), abs=1e-12)
    assert values["accuracy"] == pytest.approx(sklearn.accuracy_score(y[y > 0], x.argmax(2)[y > 0]), abs=1e-12)
    assert values["test_loss"] == pytest.approx(loss(x, y).item())


def test_samples_that_nothing_pads_are_measured_one_by_one():
    values, _ = measure(Task(Scores, of_tokens, SENTENCES[50:70], SENTENCES[50:70], {"accuracy": accuracy}))
    x, y = (torch.cat(each) for each in zip(*SENTENCES[50:70], strict=True))
    expected = {"test_loss": sklearn.log_loss(y, x.double().softmax(1), labels=range(4))}
    assert values == pytest.approx(expected | {"accuracy": sklearn.accuracy_score(y, x.argmax(1))})


@pytest.fixture
def large(monkeypatch):
    """Let the outputs of 16 samples fill a batch, and those of 32 the memory."""
    monkeypatch.setattr(evaluation, "_OF_BATCH", 16 * FOUR[0].nbytes)
    monkeypatch.setattr(evaluation, "_OF_ALL", 32 * FOUR[0].nbytes)


@pytest.mark.parametrize(
    "loss", [nn.CrossEntropyLoss(torch.tensor([9.0, 1, 1, 0.1]), ignore_index=1), nn.CrossEntropyLoss(reduction="sum")]
)
def test_large_outputs_give_exact_values_or_a_reason(loss, large):
    def top_2(output, y):
        return sklearn.top_k_accuracy_score(y, output, labels=range(4))

    top_2.normalizer = len
    data = FOUR, CLASSES
    made = training(Task(Scores, loss, data, data, {"auc": measures.auc, "top_2": top_2}), size=1)
    values, problems = made.measure(made.initial())
    assert values == pytest.approx({"test_loss": loss(*data).item(), "top_2": top_2(*data)})
    assert "needs the outputs for all test data at once" in problems["auc"]


@pytest.mark.parametrize("mean", [lambda o, y: (o - y).square().mean(), functional.mse_loss])
def test_test_loss_that_may_be_no_mean_is_not_averaged_over_batches(mean, large):
    task = Task(Scores, lambda o, y: mean(o, y).sqrt(), (FOUR, LABELS), (FOUR, LABELS))
    made = training(task, size=1)
    values, problems = made.measure(made.initial())
    assert "test_loss" not in values
    assert "declare its denominator" in problems["test_loss"]
    with pytest.warns(QuorateWarning, match="the test loss is a mean over batches"):
        measure(replace(task, rules=RULES_OF_0_9))


class Causal(Scores):
    def forward(self, x, labels=None):
        scores = super().forward(x)
        return scores, None if labels is None else of_tokens(scores[:, :-1], labels[:, 1:], label_smoothing=0.1)


@pytest.mark.parametrize(
    "samples",
    [SENTENCES, [(x, y.masked_fill(y < 2 + (i > 255), -100)) for i, (x, y) in enumerate(5 * SENTENCES[240:])]],
)
def test_a_model_that_shifts_its_labels_is_measured_by_tokens(samples):
    data = DataLoader(samples, collate_fn=partial(collate, padding=-100))
    values, made = measure(Task(Causal, own_loss, data, data, {"accuracy": accuracy}))
    x, y = collate(samples, -100)
    kept = y[:, 1:] != -100
    expected = sklearn.accuracy_score(y[:, 1:][kept], x[:, :-1].argmax(2)[kept])
    assert values == pytest.approx({"test_loss": Causal()(x, y)[1].item(), "accuracy": expected})
    assert "each position predicts the next label" in made.task.notes[-1]


def test_a_client_is_measured_by_its_own_tokens():
    made = training(Task(Scores, masked, sentences(0), sentences(0), {"accuracy": accuracy}), size=1)
    evaluator = ClientEvaluator(made, held_out=0.9)
    own = evaluator.find_test_data(0, torch.arange(300))
    x, y = collate([SENTENCES[each] for each in own.positions], 0)
    expected = sklearn.accuracy_score(y[y > 0], x.argmax(2)[y > 0])
    assert evaluator.values(made.initial(), [own]) == [pytest.approx(expected, abs=1e-12)]


def test_an_ignored_label_is_no_class_of_a_client():
    data = FOUR, CLASSES.masked_fill(CLASSES == 0, -100)
    made = training(Task(Scores, functional.cross_entropy, data, data, {"accuracy": accuracy}), size=1)
    evaluator = ClientEvaluator(made)
    owns = [evaluator.find_test_data(0, shard) for shard in (torch.arange(N), (CLASSES == 0).nonzero()[:, 0])]
    expected = sklearn.accuracy_score(CLASSES[CLASSES > 0], FOUR.argmax(1)[CLASSES > 0])
    assert evaluator.values(made.initial(), owns) == [pytest.approx(expected), None]


@pytest.mark.parametrize("count", [2, 4])
def test_metrics_of_classes_equal_those_of_scikit_learn(count):
    output, y = FOUR[:, :count].round().double(), CLASSES % count  # with ties
    scores = output.diff()[:, 0] if count == 2 else output.softmax(1)
    found = {name: metric(output, y) for name, metric in measures.classification_metrics("abcd"[:count]).items()}
    expected = {
        "accuracy": sklearn.accuracy_score(y, output.argmax(1)),
        "auc": sklearn.roc_auc_score(y, scores, multi_class="ovr"),
        "f1": sklearn.f1_score(y, output.argmax(1), average="binary" if count == 2 else "macro"),
    }
    if count > 2:
        expected |= zip(
            ["f1 a", "f1 b", "f1 c", "f1 d"], sklearn.f1_score(y, output.argmax(1), average=None), strict=True
        )
    assert {name: found[name] for name in expected} == pytest.approx(expected, abs=1e-12)


def test_a_class_that_neither_occurs_nor_is_predicted_does_not_lower_f1():
    output = torch.cat([FOUR, torch.full((N, 1), -9.0)], dim=1)
    assert measures.f1(output, CLASSES) == pytest.approx(sklearn.f1_score(CLASSES, FOUR.argmax(1), average="macro"))


def test_metrics_of_numbers_equal_those_of_scikit_learn():
    output, y = ONE, ONE + randn(N, seed=1)
    assert measures.r2(output, y) == pytest.approx(sklearn.r2_score(y, output))
    assert measures.regression_metrics()["mean_absolute_error"](output, y) == pytest.approx(
        sklearn.mean_absolute_error(y, output)
    )
    assert root_mean_squared_error(output, y) == pytest.approx(math.sqrt(sklearn.mean_squared_error(y, output)))
    assert log_loss(output, BITS) == pytest.approx(sklearn.log_loss(BITS, output.double().sigmoid()))


@pytest.mark.slow
@pytest.mark.parametrize("program", ["synchronous_sgd", "pipeline", "sharded_sgd"])
def test_a_run_reports_the_metrics_of_its_final_model(program, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    x = randn(600, 4)
    y = (x[:, :1] + randn(600, 1, seed=1) > 0.5).float()
    data = Subset(TensorDataset(x, y), range(600))  # read one by one, in several batches

    def build():
        return nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.5), nn.Linear(8, 1), nn.Sigmoid())

    def auc(output, y):
        return sklearn.roc_auc_score(y, output)

    task = quorate.Task(build, nn.BCELoss(), data, data, {"accuracy": accuracy, "auc": auc})
    task = replace(task, metrics={**task.metrics, "samples": lambda output, y: len(y)})
    tables = {"diagnosis": {"trials": 0.0}, "record": {"evaluate": 2}}
    run = quorate.simulate(task, 2, program={"name": program, "steps": 4, "batch": 8}, **tables)
    assert [line["samples"] for line in run.metrics if "samples" in line][-2:] == [600, 600]
    with torch.no_grad():
        output = run.model(x)
    last = run.metrics[-1]
    assert run.accuracy == pytest.approx(sklearn.accuracy_score(y, output > 0.5))
    assert (last["auc"], last["test_loss"]) == pytest.approx((auc(output, y), sklearn.log_loss(y, output)), rel=1e-5)


@pytest.mark.integration
@pytest.mark.parametrize("target", ["number", "kind"])
def test_a_table_reports_the_metrics_of_its_final_model(target, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    x = randn(200, 2)
    y = 50 + 10 * (x[:, 0] + randn(200, seed=1))
    cells = y.tolist() if target == "number" else ["abc"[(each > 45) + (each > 55)] for each in y.tolist()]
    rows = [f"{a:.2f},{b:.2f},{cell}" for (a, b), cell in zip(x.tolist(), cells, strict=True)]
    (tmp_path / "rows.csv").write_text("\n".join([f"a,b,{target}", *rows]))
    recipe = {
        "task": {"name": "table", "file": "rows.csv", "target": target},
        "program": {"name": "synchronous_sgd", "steps": 5, "batch": 16},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "diagnosis": {"trials": 0.0},
    }
    run = quorate.simulate(recipe, 2, data=tmp_path, out=tmp_path / "run")
    ((output, y),) = final_model.outputs_on_test_data(final_model.load(tmp_path / "run"))
    if target == "number":
        expected = {"r2": sklearn.r2_score(y, output), "mean_absolute_error": sklearn.mean_absolute_error(y, output)}
    else:
        expected = {
            "accuracy": sklearn.accuracy_score(y, output.argmax(1)),
            "auc": sklearn.roc_auc_score(y, output.softmax(1), multi_class="ovr"),
            "f1": sklearn.f1_score(y, output.argmax(1), average="macro"),
        }
    assert {name: run.metrics[-1][name] for name in expected} == pytest.approx(expected, rel=1e-5)
