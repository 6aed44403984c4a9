"""The evaluation of probabilities of more than two classes."""

from __future__ import annotations

from typing import ClassVar

import numpy as np

from quorate.statistics import Arrays, Contribution, Procedure, Shapes
from quorate.statistics.disclosure.answers import metric_reports
from quorate.statistics.disclosure.answers.predictions import Evaluated
from quorate.statistics.evaluation.findings import Findings, publish
from quorate.statistics.evaluation.intervals import Moments, transform
from quorate.statistics.evaluation.statistic import EvaluationStatistic, Screening
from quorate.statistics.inputs.predictions import Rows
from quorate.statistics.results import Estimate
from quorate.tasks.records import Floats


def compute_brier_scores(rows: Rows) -> Floats:
    """Return each row's squared error (n,), summed over the classes: from 0 to 2."""
    return rows._score_classes()[1]


class ClassMeasures(EvaluationStatistic):
    """The sums for the pooled accuracy and Brier score, and a site's own values of both."""

    subject = (
        "sums of errors over the sites, and this site's accuracy, Brier score and number of rows, unless it is small"
    )
    settings: ClassVar[Shapes] = {"covers": metric_reports.COVERS_SHAPE}
    summed: ClassVar[Shapes] = {**metric_reports.REPORT_SUMMED, "moments": (4, 4)}

    def _summarize(self, site: Evaluated, arguments: Arrays) -> Contribution:
        """Return a site's sums for the pooled accuracy and Brier score, and its own report."""
        rows = site.rows
        settings = self.read_settings(arguments)
        moments = Moments.from_rows([np.ones_like(rows.target), *rows._score_classes()], rows.person)
        counts = metric_reports.count_people(rows, self.source.outcome)
        summed, own = metric_reports.encode_report(site, rows, counts, _estimate_metrics(moments), settings["covers"])
        return self._contribute(summed | {"moments": moments.gram}, own, rows, settings["covers"])


def _estimate_metrics(moments: Moments) -> dict[str, Estimate | None]:
    """Return the accuracy and the Brier score, with intervals."""
    half = moments.estimate(lambda rows, _, errors: errors / (2 * rows), "logit")
    return {"accuracy": moments.estimate_share([0], [1]), "brier": transform(half, 2)}


def evaluate_classes(name: str, arguments: Arrays) -> Procedure[Findings]:
    """Evaluate predicted class probabilities; see `quorate.statistics.evaluation.evaluate`."""
    covers = metric_reports.choose_covers((yield Screening.make_query(name, arguments)))
    answers = yield ClassMeasures.make_query(name, arguments, covers=covers)
    return publish(answers, covers, _estimate_metrics(Moments(answers.total["moments"])))
