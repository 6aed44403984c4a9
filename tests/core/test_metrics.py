from math import inf, nan

import pytest

from quorate.core.errors import RecipeError
from quorate.core.metrics import (
    _drop_class_metrics,
    bounds,
    higher_is_better,
    is_better,
    read_directions,
    require_direction,
)

HIGHER = """accuracy top5_accuracy top_1_accuracy accuracy_top5 acc1 val_acc auc roc_auc auc_roc f1 f1_macro
BinaryF1Score r2 r2_score dice mIoU mAP precision recall@10 neg_mse neg_log_loss log_likelihood rouge1 exact_match"""
LOWER = """loss test_loss mse MAE rmse perplexity error_rate top5_error brier_score wer dice_loss cross_entropy
negative_log_likelihood mean_squared_error clock_seconds bytes"""
UNKNOWN = """lossless score cost terror power accuracy_gap loss_of_accuracy error_reduction one_minus_auc 1-auc
inverse_loss negative_recall neg_accuracy brier_skill_score error_free_rate precision_error delta_loss 損失"""


@pytest.mark.parametrize(("names", "expected"), [(HIGHER, True), (LOWER, False), (UNKNOWN, None)], ids=range(3))
def test_a_name_gives_a_direction_only_if_it_is_well_known(names, expected):
    assert {name: higher_is_better(name) for name in names.split()} == dict.fromkeys(names.split(), expected)


def test_metric_direction_comes_from_setting_then_attribute_then_name():
    def metric(output, y): ...

    metric.higher_is_better = True
    declared = read_directions({"loss": metric, "other": len})
    assert declared == {"loss": True}
    assert higher_is_better("loss", "auto", declared) is True
    assert higher_is_better("loss", "min", declared) is False


def test_an_unknown_direction_is_asked_for():
    with pytest.raises(RecipeError, match="metric `cost`") as raised:
        require_direction("cost", fix="--mode {}")
    assert "--mode max if higher is better, --mode min if lower is" in str(raised.value)
    with pytest.raises(RecipeError, match="got `up`"):
        require_direction("cost", "up", fix="--mode {}")


def test_bounds_are_those_of_the_definitions():
    found = [bounds(name) for name in ("auc", "r2", "mse", "neg_mse", "cost")]
    assert found == [(0, 1), (-inf, 1), (0, inf), (-inf, inf), (-inf, inf)]


@pytest.mark.parametrize("higher", [True, False])
def test_nan_is_never_better(higher):
    assert is_better(0.0, nan, higher)
    assert not any(is_better(value, other, higher) for value, other in [(nan, 0.0), (nan, nan), (1.0, 1.0)])
    assert is_better(2.0, 1.0, higher) is higher


def test_line_of_metrics_leaves_out_those_by_class():
    metrics = dict.fromkeys(["f1", "f1 a", "f1 b", "f1 c d", "loss", "loss a", "top 1", "top 3", "top 5"], 0.5)
    assert list(_drop_class_metrics(metrics)) == ["f1", "loss", "loss a", "top 1", "top 3", "top 5"]
