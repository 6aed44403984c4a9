"""The same studies at sites whose people differ: in the person's secret, in other secrets, or altogether."""

import copy
import shutil
import weakref
from pathlib import Path
from tempfile import mkdtemp
from typing import NamedTuple

import pytest

from tests.sites.disclosure.federation import Federation, format_recipe
from tests.sites.disclosure.population import lay_out
from tests.sites.disclosure.replay import Replay, record_inputs
from tests.sites.disclosure.solvers import Seen


class Run(NamedTuple):
    """A study in one world; `state` and `why` are those of its `Outcome`."""

    seen: Seen
    state: str
    why: str
    replay: Replay


class World:
    """Sites that are offered the shared studies of a group of seeds once, and forget each study after those.

    Args:
        tables: The rows of each site.
        is_guarded: Whether the sites have default rules; otherwise they allow `site_sums` and `min_cell = 1`.
    """

    def __init__(self, person, tables, shared, is_guarded):
        rules = {} if is_guarded else {"min_cell": 1, "site_sums": True}
        if person.rows > 1 and person.layout != "spells":
            rules["person"] = "patient"
        folder = Path(mkdtemp(prefix="quorate-"))
        weakref.finalize(self, shutil.rmtree, folder, ignore_errors=True)
        self.tables = tables
        self._person = person
        self._is_guarded = is_guarded
        self._federation = Federation(folder, [lay_out(each, person) for each in tables], **rules)
        self._may_approve = True
        self._last = {}
        self.shared = [self._run(study) for study in shared]
        self._may_approve = False
        self._federation.save_homes()

    def run(self, study):
        """Return the runs of the shared studies, and of one more."""
        if repr(study) not in self._last:
            if self._last:
                self._federation.restore_homes()
            self._last[repr(study)] = self._run(study)
        return [*self.shared, self._last[repr(study)]]

    def _run(self, study):
        study = copy.deepcopy(study)
        if not self._is_guarded:
            study.get("plan", study["study"])["min_cell"] = 1
        if self._person.layout == "spells":  # a site that is told of no person column says that it counts rows
            study["task"]["group"] = "patient"
        if self._person.rows > 1 and study["program"]["name"] == "regression":  # Cox regression would ask
            study["program"]["from_time_zero"] = True
        if study["program"]["name"] == "federated":  # a numeric target needs the choice
            study["study"].setdefault("true_rows", False)
        text = format_recipe(**study)
        with pytest.MonkeyPatch.context() as patch:
            inputs = record_inputs(patch)
            outcome = self._federation.run(text)
            if "plan" in study and outcome.state == "asked" and self._approve_plan(outcome.id):
                outcome = self._federation.run(text)
        seen = Seen(study, outcome.transcript, outcome.study)
        return Run(seen, outcome.state, outcome.why, Replay(self._person, self.tables, seen, inputs))

    def _approve_plan(self, id):
        """Let operators approve the first plan, without true values, if it has no warning; return whether one has."""
        if not self._may_approve:
            return False
        self._may_approve = False
        sites = [place.site for place in self._federation.places if _is_harmless(place.site.load(id))]
        for site in sites:
            site.save(site.load(id).model_copy(update={"true_values": ""}))
            site.decide(id, False, who="operator")
        return bool(sites)


def _is_harmless(training):
    warning = training.warning.removesuffix(training.request.get("True values", ""))
    return bool(training.plan) and not warning and training.overlap is None
