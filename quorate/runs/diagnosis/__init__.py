"""Compares a run's model with a constant baseline and, if it is poor, runs experiments to find the cause.

`evidence` holds what is known of the run, `suspects` lists the changes that could help, and `experiments` tries them.

The metric is the AUC if one class has at least 75 % of the test samples, otherwise the accuracy or the test loss. A
model is poor if it closes less than 75 % of the gap between the baseline and a perfect model. Without a budget in
[diagnosis], experiments start only if they need at most 1e11 multiplications, and stop before they pass five seconds.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from math import isfinite
from typing import TYPE_CHECKING, Any, Final

from torch import Tensor

from quorate.core.files import quote_path
from quorate.core.run_facts import is_simulated
from quorate.runs.diagnosis.evidence import AT_CHANCE, BASELINES, INITIAL, LABELS, POOR
from quorate.runs.diagnosis.evidence import Evidence as Evidence

if TYPE_CHECKING:
    from quorate.runs.diagnosis.experiments import Experiments

ENTRY: Final = "diagnosis"
"""The key of the diagnosis in `run.json`."""
SWITCH = "QUORATE_EXPERIMENTS"
"""The environment variable whose value 0 turns off the experiments and a table's baselines at the end of all runs."""
AUTOMATIC = 1e11
"""The compute budget, in multiplications, of experiments that run without confirmation: a few seconds."""
_UNASKED_SECONDS = 5.0  # the limit of those experiments, since multiplications miss costs such as reading data
_COMPARED = ("a constant guess", INITIAL, *BASELINES.values())
_UNKNOWN = "the cause is unknown"


def diagnose(
    evidence: Evidence, confirm: Callable[[str], bool] | None = None, log: Callable[[str], None] = lambda text: None
) -> dict[str, Any]:
    """Return the diagnosis of a run; {} if its model was not evaluated.

    Args:
        confirm: A callback that receives the cost of the experiments and returns whether to run them. None: run them if
            the result looks suspicious and they are cheap.
        log: A function that is called with a line of text before experiments begin.

    Keys:
        sentence: the model's metric compared with its baselines, and the cause if one was found.
        diverged: whether the loss has become NaN or infinite.
        conclusion: the last clause of `sentence`, which gives the cause; "" if it has none.
        cause: the name of the cause; null if the experiments found no single cause, or were not run.
        why: the results of the experiments, or the reason why none were run.
        hint: the change that has helped; null without a cause.
        skill: the metric rescaled so that a constant guess is 0 and a perfect model is 1; null if there is no such
            baseline.
        measure: the metric by which the run is judged: "accuracy", "auc" or "test_loss".
        values: the metric's value for "this run", "a constant guess", and further baselines.
        experiments: the `change`, `seed` and `value` of each experiment; the value is null if training diverged, or
            failed with a `problem`.
        classes: each worker's numbers of samples by class; null if there are none, or more than 50 workers.
        samples: the approximate number of gradients of single samples that the experiments have computed.
        table_baselines: if a linear model and boosted trees were fitted to a table: the R² or AUC of each as `values`,
            a `sentence`, a `caption`, and a `warning`, which is null unless the linear model is better.
    """
    if evidence.value is None and not evidence.diverged:
        return {}
    settings, skill, obstacle = evidence.recipe.diagnosis, evidence.skill(evidence.value), find_obstacle(evidence)
    is_wanted = confirm is not None or (skill < POOR and settings.trials > 0 and os.environ.get(SWITCH) != "0")
    found: dict[str, Any] = {"cause": None, "why": "", "hint": None, "experiments": [], "samples": 0}
    ending = ""
    if evidence.guess is not None and skill <= AT_CHANCE:
        from quorate.runs.recipe.attackers import too_many_attackers

        ending = too_many_attackers(evidence.recipe, evidence.size) or _UNKNOWN
    try:
        if obstacle is None and (is_wanted or settings.pooled):
            from quorate.runs.diagnosis.experiments import Experiments, _OutOfTime

            experiments = Experiments(evidence)
            if settings.pooled and not evidence.diverged:
                steps, measures = experiments.train_pooled()
                evidence.baselines = {**evidence.baselines, f"one machine with all data, {steps} steps": measures}
            if is_wanted:
                is_allowed, found["why"] = _approve_experiments(evidence, experiments, confirm)
                if is_allowed:
                    log("diagnosis: simulating the run again, with one setting changed at a time")
                    try:
                        ending = _run_experiments(evidence, experiments, found) or ending
                    except _OutOfTime:
                        found["why"] = f"The experiments need more than a few seconds. {_offer_command(evidence)}"
                    except KeyboardInterrupt:
                        if confirm is not None:
                            raise
                        found["why"] = "The experiments were interrupted."  # the run still writes its result
            found |= {"experiments": experiments.done, "samples": experiments.samples}
        opening = _describe_result(evidence)
    finally:
        if evidence.tested is not None and isinstance(evidence.parameters, Tensor):
            evidence.tested.training.gradient.adopt(evidence.parameters[:])
    is_enabled = confirm is not None or os.environ.get(SWITCH) != "0"
    if is_enabled and evidence.tested is not None and evidence.recipe.task_properties.reads_table:
        from quorate.runs.diagnosis.table_baselines import compare_with_baselines

        compared = compare_with_baselines(evidence)
        if compared is not None:
            found["table_baselines"] = compared
    return {
        "sentence": f"{opening}: {ending}." if ending else f"{opening}.",
        "diverged": evidence.diverged,
        "conclusion": ending,
        **found,
        "skill": None if evidence.guess is None else skill,
        "measure": evidence.measure,
        "values": evidence.values,
        "classes": evidence.count_classes(),
    }


def find_obstacle(evidence: Evidence) -> str | None:
    """Return the reason why no diagnostic experiments can be run on a run; None if they can."""
    if getattr(evidence.training.task, "trains_itself", False):
        return "experiments change training settings, but this task trains with its own code"
    if evidence.tested is None:
        return "experiments need the training data, test data and the whole model on this machine"
    plan = evidence.recipe.plan(evidence.size)
    algorithm = evidence.recipe.program.keywords.get("algorithm")
    if plan.divided or plan.by_columns or getattr(algorithm, "has_personal_models", False):
        return "experiments need one model that all workers share"
    if evidence.guess is None or len(evidence.tested.training.task.test) < 2:
        return "experiments need a constant baseline to compare with, and this task's loss has none"
    return None


def _approve_experiments(
    evidence: Evidence, experiments: Experiments, confirm: Callable[[str], bool] | None
) -> tuple[bool, str]:
    """Decide, by asking the user or by cost, whether to run the experiments; return that and a note for the user."""
    total, once, privacy = experiments.count_total_cost(), experiments.count_cost(), evidence.recipe.privacy
    cost = f"Diagnostic experiments would take about {total / once:.0f} times the run's computation."
    is_real = not is_simulated(evidence.facts) and evidence.recipe.plan(evidence.size).federated
    has_noise = is_real and (privacy.noise_multiplier > 0 or privacy.example_noise_multiplier > 0)
    caution = "Their results come from the clients' data, and the run's epsilon does not cover them." * has_noise
    if confirm is not None:
        return confirm(f"{cost} {caution}".strip()), caution
    if not is_real and total <= evidence.recipe.diagnosis.trials * once:
        return True, ""
    if not is_real and total <= AUTOMATIC:
        experiments._max_seconds = _UNASKED_SECONDS
        return True, ""
    return False, " ".join(filter(None, (cost, caution, _offer_command(evidence))))


def _offer_command(evidence: Evidence) -> str:
    return f"To look for a better setting: quorate diagnose {quote_path(evidence.where)}"


def _run_experiments(evidence: Evidence, experiments: Experiments, found: dict[str, Any]) -> str:
    """Run the experiments, store their result in `found`, and return the last clause of the diagnosis sentence."""
    helping, unchanged = experiments.find_causes()
    label, caution = LABELS[evidence.measure], found["why"]

    def show(value: float | None) -> str:
        """Format a value with three significant digits, or as "not finite"."""
        return f"{value:.3g}" if value is not None and isfinite(value) else "not finite"

    ending = ""
    if len(helping) == 1:
        suspect, best = helping[0]
        ending = suspect.cause
        why = (
            f"With {best.change.text}, the same run reaches {label} {show(best.value)} (unchanged:"
            f" {show(unchanged.value)}). A second seed confirms this, and no other change tried helps as much."
        )
        found |= {"cause": suspect.name, "hint": best.change.text}
    elif helping:
        ending = f"several changes help, so {_UNKNOWN}"
        listed = "; ".join(f"{show(outcome.value)} with {outcome.change.text}" for _, outcome in helping)
        why = f"The same run reaches {label} {listed} (without a change: {show(unchanged.value)})."
    else:
        listed = "; ".join(
            f"{each['change']}{' and a second seed' * (each['seed'] != evidence.recipe.seed)}:"
            f" {'failed' if each['problem'] else show(each['value'])}"
            for each in experiments.done
        )
        why = (
            f"The experiments found no single cause of this weak result. The {label}, averaged over parts of the test"
            f" data, with {listed}."
        )
    found["why"] = f"{why} {caution}".strip()
    return ending


def _describe_result(evidence: Evidence) -> str:
    """Describe the model's metric and its baselines in one sentence, without a full stop."""
    if evidence.diverged or evidence.value is None:
        return "The training diverged"
    label, values = LABELS[evidence.measure], evidence.values
    text = f"{label[0].upper()}{label[1:]} {evidence.value:.4g}"
    if evidence.measure == "auc" and "accuracy" in evidence.measures:
        text = f"Accuracy {evidence.measures['accuracy']:.4g} says little, since the classes are imbalanced; {text}"
    if evidence.guess is None:
        return text
    names = {"a constant guess": "mean baseline" if evidence.measure == "test_loss" else "majority-class baseline"}
    listed = "; ".join(f"{names.get(name, name)}: {values[name]:.4g}" for name in values if name in _COMPARED)
    is_worse = evidence.skill(evidence.value) < -AT_CHANCE
    return f"{text} ({listed}){', which is worse than a constant prediction' * is_worse}"
