"""The AUC of a validation in which each site's rows are predicted by another model.

The model without a site at which the outcome is rare gives higher risks than the others. Ranked together with theirs,
its predictions would lower the AUC. The mean of the sites' own AUCs compares only predictions of one model, as
scikit-learn's `cross_val_score` does.
"""

from __future__ import annotations

import math

import numpy as np

from quorate.statistics.evaluation.alignment import _choose_auc_digits, _round
from quorate.statistics.evaluation.histogram import make_auc_interval
from quorate.statistics.evaluation.intervals import Z
from quorate.statistics.evaluation.methods import _widen
from quorate.statistics.results import Estimate, Validation


def average_site_aucs(validation: Validation) -> Validation:
    """Return a leave-one-site-out validation whose overall AUC is the mean of those that its sites show."""
    measures = dict(validation.pooled.measures)
    if validation.design != "leave_one_site_out" or "auc" not in measures:
        return validation
    # The mean must not give back the digits that a site's own AUC may lose to protect its number of events.
    shown = [each for each in validation.by_site.values() if "auc" in each.measures]
    aucs = [_round(each.measures["auc"], _choose_auc_digits(each)) for each in shown]
    method = (
        f"{validation.method} The overall AUC is the mean of the {len(aucs)} sites' own AUCs that are shown. Ranked"
        f" together, as in the ROC curve, all predictions have an AUC of {measures['auc'].value:.3f}."
    )
    if aucs:
        measures["auc"] = _average(aucs)
    else:
        del measures["auc"]
    pooled = validation.pooled.model_copy(update={"measures": measures})
    return validation.model_copy(update={"pooled": pooled, "method": method})


def _average(aucs: list[Estimate]) -> Estimate:
    mean = float(np.mean([each.value for each in aucs]))
    widths = [each.upper - each.lower for each in aucs if each.lower is not None and each.upper is not None]
    if len(widths) < len(aucs) or not 0 < mean < 1:
        return Estimate(value=mean)
    std_error = math.hypot(*widths) / (2 * Z * len(aucs))
    estimate = make_auc_interval(mean, std_error, math.inf)  # the sites' intervals are Student's already
    assert estimate is not None
    return _widen("auc", estimate, 2.0)
