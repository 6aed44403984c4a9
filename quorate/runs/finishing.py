"""What follows a run's training: its [study] and its diagnosis.

Both simulate further runs, so an `OpenRun` can't import them. Whoever opens a run passes `FINISHING` to it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from quorate.core.errors import QuorateError
from quorate.runs import run_folder
from quorate.runs.open_run import OpenRun, _Finishing
from quorate.runs.validation import has_study


def _conduct_study(run: OpenRun) -> None:
    """Carry out the recipe's [study], unless a federation's server has done so with its clients."""
    if has_study(run.recipe) and not run.recipe.plan(run.size).federated:
        from quorate.runs.engines.simulator import simulate_recipe
        from quorate.runs.validation.workers import conduct_study

        conduct_study(run, simulate_recipe)


def _diagnose(
    run: OpenRun, parameters: Any, measures: Mapping[str, float], trace: Mapping[str, Any] | None
) -> Mapping[str, Any]:
    """Diagnose a run, and store the diagnosis in `run.json`; see `OpenRun.diagnose`."""
    if run_folder.read(run.where).get(run_folder.WITHOUT_REPORT):
        return {}
    from quorate.runs import diagnosis

    try:
        evidence = diagnosis.Evidence(
            run.where, run.recipe, run.size, run.training, parameters, measures, trace, run.baselines
        )
        found = diagnosis.diagnose(evidence, log=run.log)
    except QuorateError as error:
        found = {"failed": error.problem}
    except Exception as error:
        found = {"failed": f"{type(error).__name__}: {error}"}
    run_folder.update(run.where, {diagnosis.ENTRY: found})
    return found


FINISHING = _Finishing(_conduct_study, _diagnose)
