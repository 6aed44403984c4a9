import pytest
import torch
from sklearn import metrics

from quorate.tasks.columns.measures import auc, calibration_error, classification_metrics, f1, r2


@pytest.mark.parametrize("classes", [2, 4])
def test_measures_equal_those_of_scikit_learn(classes):
    torch.manual_seed(0)
    output, y = torch.randn(200, classes).mul(2).round() / 2, torch.randint(classes, (200,))  # with equal scores
    sure, guess = output.softmax(dim=1), output.argmax(dim=1)
    if classes == 2:
        assert auc(output, y) == pytest.approx(metrics.roc_auc_score(y, sure[:, 1]))
        assert f1(output, y) == pytest.approx(metrics.f1_score(y, guess))
    else:
        assert auc(output, y) == pytest.approx(metrics.roc_auc_score(y, sure, multi_class="ovr"), abs=1e-3)
        assert f1(output, y) == pytest.approx(metrics.f1_score(y, guess, average="macro"))
        each = metrics.f1_score(y, guess, average=None)
        measures = classification_metrics([str(place) for place in range(classes)])
        assert [measures[f"f1 {place}"](output, y) for place in range(classes)] == pytest.approx(each)


def test_calibration_error_is_the_gap_between_confidence_and_accuracy():
    output = torch.tensor([[0.0, 0.0]]).repeat(10, 1)
    assert calibration_error(output, torch.zeros(10, dtype=torch.long)) == pytest.approx(0.5)
    assert calibration_error(output, torch.tensor([0, 1] * 5)) == pytest.approx(0)


def test_r2_is_that_of_scikit_learn():
    output, y = torch.tensor([1.0, 2.0, 4.0]), torch.tensor([1.0, 3.0, 4.0])
    assert r2(output, y) == pytest.approx(metrics.r2_score(y, output))
