"""Audits a recipe or a finished run, proposes countermeasures, and optionally audits the changed recipe."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torch import Tensor

from quorate.analyses.privacy_audit.audit import Audit, audit
from quorate.analyses.privacy_audit.changes import propose_changes, to_toml, with_changes
from quorate.analyses.privacy_audit.split_views import HOLDER
from quorate.core.errors import RunError
from quorate.core.files import quote_path
from quorate.runs import run_folder
from quorate.runs.recipe.readers import readers
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.run import load_recipe

if TYPE_CHECKING:
    from quorate.analyses.privacy_audit.report import Column
    from quorate.training.training import Training

_UNENCRYPTED = "the workers' connections are not encrypted, so whoever reads the traffic sees each update; use a VPN"


@dataclass(frozen=True)
class Subject:
    """The recipe or finished run to audit.

    Args:
        recipe: the recipe to simulate.
        data: the folder of data sets.
        run: the folder of a finished run whose model is attacked; None: attack the model of the simulated rounds.
    """

    recipe: Recipe
    data: Path | None = None
    run: Path | None = None

    def parameters(self, training: Training) -> Tensor | None:
        """Return the parameters (d,) of the finished run, if there is one."""
        if self.run is None:
            return None
        from quorate.runs import final_model

        return final_model.flat_parameters(self.run / "parameters.safetensors", training)


@dataclass(frozen=True)
class Comparison:
    """The audit's results and advice, for the terminal, the HTML report and `--json`.

    Args:
        audits: the audit of the recipe, followed by that of the changed recipe if there is one.
        advice: the proposed changes as TOML; "" if there are none.
        notes: further remarks for the user.
    """

    audits: Sequence[Audit]
    advice: str
    notes: Sequence[str]

    @property
    def columns(self) -> list[Column]:
        """The audits as columns of a table."""
        from quorate.analyses.privacy_audit.report import Column

        titles = ("this recipe", "changed recipe")
        return [
            Column(title, each.findings, each.facts, each.recipe.to_toml(), each.bounds)
            for title, each in zip(titles, self.audits, strict=False)
        ]

    def as_json(self) -> dict[str, Any]:
        """Return the result as a JSON-serializable dict, without the reconstructed samples."""
        found = [
            {
                **{name: value for name, value in each.facts.items() if name not in ("sizes", "split")},
                "findings": [{k: v for k, v in finding.items() if k != "samples"} for finding in each.findings],
                "bounds": list(each.bounds),
                "reused": each.reused,
            }
            for each in self.audits
        ]
        return {**found[0], "advice": self.advice, "notes": list(self.notes)} | (
            {"changed": found[1]} if len(found) > 1 else {}
        )


def load_subject(path: Path, seed: int | None, data: Path | None) -> Subject:
    """Load the audit's subject from a path, which is a recipe or the folder of a finished run.

    Raises:
        QuorateError: if it is neither, or the run has not finished.
    """
    if not path.is_dir():
        return Subject(load_recipe(path, seed, None), data)
    facts = run_folder.read(path)
    if seed is not None:
        raise RunError(f"`{path}` is a finished run, whose seed is {facts.get('seed')}", "leave out --seed")
    if facts["status"] != "finished":
        raise RunError(
            f"`{path}` has not finished, so it has no model yet", f"quorate audit {quote_path(path / 'recipe.toml')}"
        )
    recipe = replace(run_folder.read_run_recipe(path), workers=int(facts["workers"]))
    return Subject(recipe, data or (Path(facts["data"]) if facts["data"] else None), path)


def run(
    subject: Subject, folder: Path, compare: bool, progress: Callable[[float], None], fresh: bool = False
) -> Comparison:
    """Run or resume the privacy audit of a subject, and propose countermeasures.

    Args:
        folder: the folder in which finished parts are cached.
        compare: whether to also audit the recipe with the proposed changes.
        progress: callback that receives the completed fraction.
        fresh: Whether to repeat the parts that are stored.

    Raises:
        QuorateError: if the recipe can't be run or audited.
    """
    recipe, width = subject.recipe, 0.5 if compare else 1.0
    first = audit(recipe, folder, subject.data, lambda share: progress(width * share), subject.parameters, fresh)
    changes, refused = propose_changes(
        recipe, first.facts["sizes"], first.facts["norm"], first.leaks, first.facts.get("split")
    )
    audits = [first]
    if compare and changes:
        changed = with_changes(recipe, changes)
        audits.append(audit(changed, folder, subject.data, lambda share: progress(width + width * share), fresh=fresh))
    notes = [f"not possible here: {what}: {why}" for what, why in refused.items()]
    parties = readers(recipe, recipe.workers)
    notes.append(f"network: {parties['network']}" if "network" in parties else _UNENCRYPTED)
    if HOLDER in first.leaks:
        notes.append(
            f"{HOLDER} holds the clients' layers and reads their gradients, so it should be a party that everyone"
            " trusts"
        )
    notes += _describe_malicious_server(first)
    if reused := sum(each.reused for each in audits):
        count = f"{reused} attack{'s' * (reused > 1)}"
        notes.append(f"reused {count} from `{folder}`, with the same recipe, code and data; --fresh repeats them")
    return Comparison(audits, to_toml(changes), notes)


def _describe_malicious_server(found: Audit) -> Iterator[str]:
    """Yield a note on whether NoPeek's loss stopped a malicious server."""
    weights = found.recipe.distance_correlation.weights
    for each in found.findings:
        if weights and each["party"] == "malicious server":
            measure, _, unit = each["measure"].partition(", ")
            result = f"{measure} {each['value']:.0f} {unit} (guessing baseline: {each['chance']:.0f} {unit})"
            verdict = "does not stop" if each["leaks"] else "has stopped"
            yield f"NoPeek's loss {verdict} a malicious server, which sends forged gradients: {result}"
