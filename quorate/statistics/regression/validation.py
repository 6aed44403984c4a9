"""The validation of a regression: which model predicts for which rows, and what a site's own model would predict."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

import numpy as np
from scipy.special import expit

from quorate.core.errors import DataError
from quorate.core.warning_kinds import DataLimit, WarningText
from quorate.statistics import Arrays, Procedure, Shapes, Site, Statistic, evaluation, run_locally
from quorate.statistics.disclosure.answers.model_rows import limit_coefficients
from quorate.statistics.evaluation.site_mean import average_site_aucs
from quorate.statistics.folds import assign_folds
from quorate.statistics.inputs.design import Design, Family
from quorate.statistics.inputs.models import Models
from quorate.statistics.regression.fit import Fit, FittedModel, build_statistics, fit_regression
from quorate.statistics.regression.likelihoods import MAX_LOG_MEAN
from quorate.statistics.regression.newton import invert_information
from quorate.statistics.results import Validation
from quorate.tasks.records import Floats, Integers, Records, Schema, Variable

_OUTCOMES: dict[Family, evaluation.Outcome] = {
    "linear": "number",
    "logistic": "binary",
    "poisson": "count",
    "cox": "survival",
}
_OWN_FOLDS = 5  # in which a site validates its own model, if the study has no folds


@dataclass(frozen=True)
class Scheme:
    """One way to validate a regression; it is the `evaluation.Predictor` of the federated models."""

    design: Design
    models: Models
    kind: evaluation.Design

    @property
    def name(self) -> str:
        """The prefix of the names of this scheme's statistics."""
        return f"regression.{self.kind}"

    @property
    def schema(self) -> Schema:
        """The schema of the evaluated rows, whose target is a number in linear and Poisson regression."""
        schema = self.design.schema
        design = self.design
        if design._outcome is not None:
            target = Variable(design._outcome.label, center=design.target_center, scale=design.target_scale)
            return replace(schema, target=target, event=None)
        if self.design.family in ("logistic", "cox") or not schema.target.categories:
            return schema
        return replace(schema, target=Variable(schema.target.name), event=None)

    @property
    def argument_shapes(self) -> Shapes:
        """The shapes of the models' coefficients, and of the flags that say which models could be fitted."""
        count = {"cross_validation": self.models.folds, "leave_one_site_out": self.models.left_out_sites}.get(
            self.kind, 1
        )
        return {"coefficients": (count, self.design.width), "is_fitted": (count,)}

    @property
    def _reads_test_rows(self) -> bool:
        return self.kind == "held_out"

    @property
    def _checks_outcome(self) -> bool:
        return self.kind == "apparent" and self.design.family == "logistic" and not self.design.settings.before_0_10

    def select_rows(self, site: Site) -> tuple[Records, Integers]:
        """Return the evaluated rows of a site, and the index (n,) of the model that predicts for each."""
        records = self.design.select_complete(site.test if self.kind == "held_out" else site.train)
        if self.kind == "cross_validation":
            return records, self.models.assign_folds(site, records, self.design.schema)
        return records, np.full(len(records), site.number if self.kind == "leave_one_site_out" else 0)

    def predict(self, site: Site, arguments: Arrays) -> tuple[Records, Floats]:
        """Return the evaluated rows, and their predictions (n,)."""
        records, model = self.select_rows(site)
        predicted, coefficients = np.full(len(records), np.nan), limit_coefficients(arguments["coefficients"])
        for each in np.unique(model):
            if arguments["is_fitted"][each] > 0:
                rows = model == each
                predicted[rows] = predict_rows(self.design, records.select(rows), site.number, coefficients[each])
        if self.design.family in ("linear", "poisson"):
            records = replace(records, target=self.design.read_outcome(records))
        return records, predicted

    def select_models(self, fit: Fit) -> list[FittedModel | None]:
        """Return the fitted models whose predictions this scheme evaluates; None for one that could not be fitted."""
        parts = {"cross_validation": self.models.of_folds, "leave_one_site_out": self.models.of_sites}
        return [fit.model, *fit.others][parts.get(self.kind, slice(1))]


@dataclass(frozen=True)
class OwnModel:
    """Predicts the rows of a scheme by the same regression, fitted to the site's other rows alone."""

    scheme: Scheme

    @property
    def argument_shapes(self) -> Shapes:
        """No arguments are needed."""
        return {}

    def predict(self, site: Site, arguments: Arrays) -> tuple[Records, Floats]:
        """Return the evaluated rows, and their predictions (n,); NaN where the site can't fit a model."""
        design, kind = self.scheme.design, self.scheme.kind
        records, fold = self.scheme.select_rows(site)
        if kind == "leave_one_site_out" and len(records):
            fold = assign_folds(records, design.schema, _OWN_FOLDS, site.rand.fold("folds"))
        predicted, models = np.full(len(records), np.nan), Models()
        for each in np.unique(fold):
            own = site if kind == "held_out" else replace(site, train=records.select(fold != each))
            try:
                fit = run_locally(fit_regression(design, models), build_statistics(design, models), [own])
            except DataError:
                continue
            predicted[fold == each] = predict_rows(
                design, records.select(fold == each), site.number, fit.model.coefficients
            )
        return records, predicted


def predict_rows(design: Design, records: Records, site: int, coefficients: Floats) -> Floats:
    """Return the probabilities, means or logarithms of relative hazards (n,) of a site's complete rows."""
    eta: Floats = design.build_matrix(records, site) @ coefficients
    eta = design.target_center + design.target_scale * eta + design.read_offset(records)
    if design.family == "logistic":
        return np.asarray(expit(eta))
    if design.family == "poisson":
        return np.exp(np.minimum(eta, MAX_LOG_MEAN))
    return eta


def list_schemes(design: Design, models: Models, has_test_rows: bool = True) -> list[Scheme]:
    """Return the validation schemes that apply to a regression."""
    planned = design.schema._planned
    if planned is not None and planned.subgroup is not None:
        return []  # a site's metrics for all people, minus these, could show a few events among its other people
    wanted: dict[evaluation.Design, object] = {
        "apparent": True,
        "held_out": has_test_rows,
        "cross_validation": models.folds,
        "leave_one_site_out": models.left_out_sites,
    }
    return [Scheme(design, models, kind) for kind, is_wanted in wanted.items() if is_wanted]


def build_validation_statistics(design: Design, models: Models) -> list[Statistic]:
    """Return the statistics that `validate` may ask for."""
    found = list[Statistic]()
    for scheme in list_schemes(design, models):
        baseline = OwnModel(scheme) if _compares_with_own_models(scheme) else None
        outcome = _OUTCOMES[design.family]
        found += evaluation.build_statistics(scheme.name, scheme.schema, scheme, outcome=outcome, baseline=baseline)
    return found


def validate(scheme: Scheme, fit: Fit) -> Procedure[Validation]:
    """Evaluate the predictions of a scheme, and compare them with those of each site's own model."""
    design, models, lacks_site = scheme.design, scheme.select_models(fit), scheme.kind == "leave_one_site_out"
    coefficients = np.zeros((len(models), design.width))
    for row, model in zip(coefficients, models, strict=True):
        if model is not None:
            row[:] = model.average_sites() if lacks_site else model.coefficients
    arguments = {"coefficients": coefficients, "is_fitted": np.array([float(each is not None) for each in models])}
    outcome, folds = _OUTCOMES[design.family], scheme.models.folds if scheme.kind == "cross_validation" else None
    found = yield from evaluation.evaluate(
        scheme.name,
        arguments,
        scheme.kind,
        schema=scheme.schema,
        outcome=outcome,
        threshold=design.schema.threshold,
        folds=folds,
    )
    if not design.settings.before_0_10:
        found = average_site_aucs(found)
    if _compares_with_own_models(scheme):
        found = yield from evaluation.evaluate_gains(scheme.name, arguments, found, outcome)
    method = " ".join([found.method, *_describe_scheme(scheme)])
    return found.model_copy(update={"method": method, "warnings": (*found.warnings, *_check_models(scheme, models))})


def _compares_with_own_models(scheme: Scheme) -> bool:
    """Return whether a scheme is compared with the sites' own models; leave-one-site-out only if there are no folds."""
    is_replaced = scheme.kind == "leave_one_site_out" and scheme.models.folds > 0
    return scheme.design.sites > 1 and scheme.kind != "apparent" and not is_replaced


def _describe_scheme(scheme: Scheme) -> Iterator[str]:
    """Yield notes on how a validation scheme selects rows and compares models."""
    yield "Only complete rows are evaluated."
    if scheme.kind == "cross_validation":
        yield "A small site has rows in only as many folds as can each hold its minimum number of people."
    if scheme.kind == "leave_one_site_out" and scheme.design.settings.site_effects:
        yield "The site that is left out gets the mean effect of the others."
    if scheme.kind == "leave_one_site_out" and _compares_with_own_models(scheme):
        yield (
            f"A site's own model is validated in {_OWN_FOLDS} folds of its rows, and is compared with the model of the"
            " other sites alone, which understates the gain."
        )


def _check_models(scheme: Scheme, models: list[FittedModel | None]) -> Iterator[WarningText]:
    """Yield warnings on the models without a fold or a site."""
    if scheme.kind not in ("cross_validation", "leave_one_site_out"):
        return
    of_all = f"of the {len(models)} models without a {'fold' if scheme.kind == 'cross_validation' else 'site'}"
    if missing := sum(each is None for each in models):
        yield DataLimit(f"{missing} {of_all} could not be fitted, for lack of rows or events.")
    if unstable := sum(each is not None and not _has_maximum(each) for each in models):
        yield DataLimit(
            f"{unstable} {of_all} had separation or did not converge, so that some predictions are overconfident."
        )


def _has_maximum(model: FittedModel) -> bool:
    """Return whether a model has converged to a finite maximum of its likelihood, without separation."""
    found = model.state.derivatives
    if model.state.status != "converged" or found is None:
        return False
    return not invert_information(model.problem, found.information)[1].size
