"""The model card of an export: what goes in, how the model has scored, and what privacy was promised."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from quorate.core.run_facts import is_simulated
from quorate.core.terminal import escape_line
from quorate.runs import run_folder
from quorate.runs.model.continuing import lacks_global_model
from quorate.runs.model.loading import Final
from quorate.runs.recipe.recipe import Recipe

TITLE = "# Model card: "
_EPSILONS = {"epsilon": "all updates of one client", "example_epsilon": "one sample"}


def format_card(final: Final, usage: Sequence[str]) -> str:
    """Return a card in Markdown. It names no path, and holds no sample.

    Args:
        usage: Sentences on the inputs and outputs of this export.
    """
    facts = run_folder.read(final.run)
    recipe = run_folder.read_run_recipe(final.run)
    result = facts["result"] or {}
    sections = {
        "Inputs and outputs": list(dict.fromkeys([*_describe_interface(final), *usage])),
        "Training": _describe_training(final, facts, recipe),
        "Scores": _describe_scores(final, result),
        "Privacy": _describe_privacy(recipe, facts, result.get("metrics", {})),
    }
    lines = [TITLE + _escape(facts["recipe"])]
    for heading, sentences in sections.items():
        lines += ["", f"## {heading}", "", *(f"- {_escape(each)}" for each in sentences)]
    return "\n".join(lines) + "\n"


def _escape(text: str) -> str:
    """Return one line in which users' names can't be tags, links, images or terminal escapes."""
    return re.sub(r"[\\<*`&]|(?<=\])[(\[:]", r"\\\g<0>", escape_line(text))


def _describe_interface(final: Final) -> list[str]:
    reader = final.preprocessing
    lines = ["Inputs are prepared as the training data were."] if reader is None else reader.describe_inputs()
    if final.task.train.columns:
        lines.append(f"Columns, in this order: {', '.join(final.task.train.columns)}.")
    rule = final.describe_outputs()
    if rule.classes:
        lines.append(f"Classes, in this order: {', '.join(rule.classes)}.")
    if rule.classes and rule.decision is not None:
        event = rule.classes[rule.decision.event]
        lines.append(f"The decision is {event} from a probability of {rule.decision.threshold:g}.")
    return lines


def _describe_training(final: Final, facts: Mapping[str, Any], recipe: Recipe) -> list[str]:
    steps, workers = ("rounds", "clients") if facts.get("federated") else ("steps", "workers")
    task, program = (recipe.tables[kind]["name"].rpartition("/")[2] for kind in ("task", "program"))
    length = f"{facts['result']['steps']} {steps}" if facts["result"] else "unfinished"
    lines = [f"Task {task}, program {program}: {length}, {workers}: {facts['workers']}; Quorate {facts['quorate']}."]
    if facts.get("changed_rows"):
        lines.append(facts["changed_rows"])
    base = recipe.base_model
    if base is not None and base.weights:
        name = base.name if base.revision and not Path(base.name).is_absolute() else Path(base.name).name
        lines.append(f"Base model: {name}, whose weights have the digest {base.weights[:12]}.")
    if "weights" in recipe.tables["task"]:
        lines.append("It began with the weights of an earlier training, which this card does not cover.")
    if final.client is not None:
        lines.append(f"This is the personal model of client {final.client}.")
    elif "rank" not in facts and _has_personal_parts(final, recipe):
        lines.append("This is the global model: the clients' personal layers or statistics are UNTRAINED in it.")
    return lines


def _has_personal_parts(final: Final, recipe: Recipe) -> bool:
    return final.task.buffers.name == "local" or lacks_global_model(recipe.program.keywords.get("algorithm"))


def _describe_scores(final: Final, result: Mapping[str, Any]) -> list[str]:
    scores = {"loss": result.get("loss"), "accuracy": result.get("accuracy"), **result.get("metrics", {})}
    shown = [f"{name} {value:.4g}" for name, value in scores.items() if value is not None and name not in _EPSILONS]
    lines = []
    if shown:
        whose = "On the test data" if final.client is None else "The global model, not this one, on the test data"
        lines.append(f"{whose}: {', '.join(shown)}.")
    if result.get("selected_on") == "test":
        lines.append("The model was selected on the test data, so these scores are optimistic.")
    if (final.run / "study.json").exists():
        from quorate.statistics.evaluation.text import describe
        from quorate.statistics.results import read_study

        study = read_study(final.run)
        for validation in () if study is None else study.validations:
            lines += [f"At the sites, with the model that each uses: {each}" for each in describe(validation, None)]
    return lines or ["This run's folder has no evaluation."]


def _describe_privacy(recipe: Recipe, facts: Mapping[str, Any], metrics: Mapping[str, float]) -> list[str]:
    privacy = recipe.privacy
    lines = ["No differential privacy: the weights may reveal training data."]
    if privacy.noise_multiplier > 0 or privacy.example_noise_multiplier > 0:
        spent = [f"{name} {metrics[name]:.3g} for {unit}" for name, unit in _EPSILONS.items() if metrics.get(name)]
        budget = "; ".join(spent) or "the server's run has the epsilon"
        lines = [f"The shared weights were trained with differential privacy at delta {privacy.delta:g}: {budget}."]
        lines.append(
            "Epsilon does not cover the scores, personal layers, or an encoding that was fitted without noise."
        )
    if privacy.secure_aggregation:
        lines.append("Updates were summed by secure aggregation, which does not protect the trained model.")
    if facts.get("federated") and is_simulated(facts):
        lines.append("The federation was simulated: one machine had all data.")
    return lines
