"""Holds a study that is too similar to earlier ones until the site's operator has seen the overlap and approved it."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property

import numpy as np
from torch import Tensor

from quorate import statistics
from quorate.core.errors import QuorateError
from quorate.core.files import parse_toml
from quorate.federated import Request
from quorate.federated.client import Client, ClientTask
from quorate.federated.statistics import MASKS
from quorate.runs.recipe.plans import find_plan
from quorate.runs.recipe.recipe import Recipe
from quorate.sites.disclosure.overlaps import plans, sets
from quorate.sites.disclosure.overlaps.differences import Sets, count_isolated, find_near_pairs, find_regrouped
from quorate.sites.disclosure.overlaps.filters import (
    Filter,
    find_other_filters,
    find_other_products,
    list_terms,
    name_difference,
    normalize_filter,
    normalize_question,
)
from quorate.sites.disclosure.overlaps.findings import Finding, hash_json
from quorate.sites.disclosure.overlaps.memory import SLOTS, Answer, KnownSet, Members, Memory, SummedWith, open_memory
from quorate.sites.disclosure.overlaps.sets import RowSet
from quorate.sites.disclosure.refusals import FIXED_TEXT, NEEDS_TRUE_VALUES, conceal, refuse_selection
from quorate.sites.disclosure.requests import true_values
from quorate.sites.disclosure.study_rows import read_whole_table
from quorate.sites.home.approval import Overlap
from quorate.sites.home.plan_approvals import read_approval
from quorate.sites.home.records import Training
from quorate.sites.home.request import format_approval
from quorate.sites.home.rules import RuleBroken, Rules
from quorate.sites.home.site import Site
from quorate.statistics.inputs.recoding import RecodedSite
from quorate.tasks.columns.kinds import Column
from quorate.tasks.data_gate import DataGate
from quorate.tasks.data_gate.uses import is_key
from quorate.tasks.records import Integers, Records, Schema

_ANSWERED = ("", "counts")  # scopes of the sets that messages rest on
_MOST_SHOWN = 6  # findings in one message


class Held(RuleBroken):
    """A study waits for the operator. The server can't tell this from a refusal of the selected rows."""

    overlap: Overlap


class OverlapChecks:
    """The calls of an exit gate, each before the first message that it concerns; here, for a gate without a home."""

    def has_true_values(self) -> bool:
        """Return whether the operator has approved true extreme values for this run."""
        return False

    def require_true_values(self) -> None:
        """Hold the run until the operator has approved true extreme values."""
        if not self.has_true_values():
            raise RuleBroken(NEEDS_TRUE_VALUES)

    def offer_true_values(self) -> str:
        """Let the operator approve true values after the run, and return the question; "" if nobody can approve."""
        return ""

    def require_approved_plan(self) -> None:
        """Raise `RuleBroken` if the operator has withdrawn the approval of the study's plan."""

    def admit_recoding(self, screened: statistics.Site, schema: Schema) -> None:
        """Check and record how a study of a plan codes its columns, before `admit_screened`."""

    def admit_columns(self, target: Column) -> None:
        """Check and record the rows that the agreement on columns counts."""

    def admit_task(self, clients: Client, number: int, shard: Tensor) -> None:
        """Check and record the rows of a loaded task."""

    def admit_screened(self, rows: Records, schema: Schema, fold: Integers | None = None) -> None:
        """Check and record the screened training rows of a regression, their categories, and their folds (n,)."""

    def admit_unfiltered(self, table: Records, schema: Schema) -> None:
        """Check and record the recoded categories of the whole table, before `admit_screened` of a filtered study."""

    def admit_update(self, clients: Client, task: ClientTask) -> None:
        """Check and record the rows of a first update that is the gradient of a single batch."""

    def admit_masks(self, request: Request) -> None:
        """Check and record the sites of a study's sum, if the request names them."""


class OverlapGuard(OverlapChecks):
    """Compares one training run with a site's memory. Its methods raise `Held`, or `DataError` if that is damaged."""

    def __init__(self, site: Site, rules: Rules, training: Training, recipe: Recipe, data: DataGate) -> None:
        self._site = site
        self._rules = rules
        self._training = training
        self._recipe = recipe
        self._data = data
        self._min_cell = max(rules.min_cell, recipe.study.min_cell)
        self._rows = normalize_filter(recipe.tables["task"])
        self._terms = list_terms(recipe)
        self._plan = find_plan(recipe)
        self._admitted = set[str]()  # hashes of origins, which spare most queries the memory
        self._answers = dict[str, Answer]()  # of this process, by id
        self._is_split = False
        self._has_sites = False
        self._true_values = true_values.describe_true_values(recipe, rules)

    @property
    def _question(self) -> str:
        """The result of `normalize_question`. The site's names for its `person` are known once a file is read."""
        group = str(self._recipe.tables["task"].get("group") or "")
        return normalize_question(self._recipe, bool(group) and not is_key(self._data, group))

    @property
    def _reading(self) -> str:
        """The `Answer.plan` of this run."""
        return "" if self._plan is None else plans.identify_reading(self._plan, self._data)

    def has_true_values(self) -> bool:
        if not self._true_values:
            return False
        if self._plan is None:
            is_approved = self._training.true_values == "approved"
        else:
            approval = read_approval(self._site.home, self._plan.id)
            is_approved = approval is not None and bool(approval.true_values)
        if not is_approved and true_values.TITLE not in self._list_approved():
            return False
        self._training.request[true_values.TITLE] = self._true_values  # for the officer's report
        return True

    def require_true_values(self) -> None:
        if self._true_values and not self.has_true_values():
            cause = "it needs this site's true rows"
            if self._recipe._fits_regression:
                cause = "it has medians, or a person at one of the sites stands out"
            raise self._ask(NEEDS_TRUE_VALUES, cause, set())
        super().require_true_values()

    def offer_true_values(self) -> str:
        if not self._true_values:
            return ""
        if self._training.withheld_results is None:
            self._training.withheld_results = self._describe_overlap({true_values.TITLE})
            self._site.save(self._training)
        command = format_approval(self._site, self._training)
        return (
            f"its metrics or medians are withheld, as they need true values. {self._true_values} To allow them for"
            f" repetitions on the same files, once it has ended: {command}"
        )

    def require_approved_plan(self) -> None:
        """Raise `RuleBroken` if the operator has withdrawn the approval of the study's plan."""
        if self._plan is not None:
            plans.require_approval(self._site.home, self._plan)

    def admit_recoding(self, screened: statistics.Site, schema: Schema) -> None:
        """Check and record how a study of a plan codes its columns, before `admit_screened`."""
        if self._plan is not None:
            assert isinstance(screened, RecodedSite)
            self._keep_to_plan(plans.describe_coding(schema, screened.recoding))

    def _keep_to_plan(self, facts: Mapping[str, object]) -> None:
        """Hold a study that differs in one of these facts from the earlier ones of its plan, or else record them."""
        seen = hash_json(facts)
        if self._plan is None or self._min_cell == 1 or seen in self._admitted:
            return
        with self._open() as memory:
            self._hold(self._select_unapproved(memory, plans.compare_facts(memory, self._reading, facts)))
            plans.record_facts(memory, self._reading, facts)
        self._admitted.add(seen)

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Count the filter as asked if the data fail a check in this context, since a refusal is an answer, too."""
        with self._open():  # reports damage before anything depends on the data
            pass
        try:
            yield
        except QuorateError as error:
            is_refused = conceal(error, self._data).problem == FIXED_TEXT
            if not (is_refused or self._data.has_filtered or self._question != self._rows):
                raise
            with self._open() as memory:
                if not self._select_unapproved(memory, self._compare_filter(memory)):
                    self._record_filter(memory, is_refused)
                elif not is_refused:
                    raise refuse_selection("; ".join(filter(None, (error.problem, error.hint)))) from error
            raise

    def admit_offer(self, target: Column | None, clients: Client | None, number: int) -> None:
        """Check what can be known before a run, and record its filter, so that the next offer is compared with it.

        Args:
            target: The target of the selected rows, if the sites have yet to agree on columns.
            clients: The client with the task as this site alone loads it, if it can.
        """
        with self._open() as memory:
            findings = self._select_unapproved(memory, self._compare_filter(memory))
            groups = []
            if target is not None:
                groups.append(sets.list_counted(target))
            # The agreed columns may differ from the site's own, which must not hold the repetition of a study.
            is_repeated = target is not None and self._recipe_hash in memory.index.recipes
            if clients is not None and memory.index.answers and not is_repeated:
                shard = clients.training.shards[0]
                groups.append(sets.list_study_sets(clients, number, shard, with_cells=bool(findings)))
                groups.append(sets.list_trained_numbers(clients, number, shard))
                groups += self._list_unfiltered_inputs(clients)
            groups += self._unfiltered
            remarks = list[str]()
            for group in filter(None, map(self._select_remembered, groups)):
                answer, members = self._identify(memory, group)
                findings += self._select_unapproved(memory, self._compare_sets(memory, answer, members))
                if findings and not remarks and answer.scope in _ANSWERED:
                    remarks += _describe_nearest(memory, members, self._rules.counted)
            self._hold(findings, remarks)
            self._record_filter(memory)

    def admit_columns(self, target: Column) -> None:
        """Check and record the rows that the agreement on columns counts."""
        for group in (*self._unfiltered, sets.list_counted(target)):
            self._admit(group)

    def admit_task(self, clients: Client, number: int, shard: Tensor) -> None:
        """Check and record the rows of a loaded task."""
        if self._rules.limits_epsilon:
            return
        found = sets.list_study_sets(clients, number, shard, with_cells=False)
        everybody, trained_on, *_ = found
        self._keep_to_plan(plans.describe_people(everybody.origins))
        self._is_split = len(trained_on.origins) < len(everybody.origins)
        numbers = sets.list_trained_numbers(clients, number, shard)
        for group in (*self._unfiltered, *self._list_unfiltered_inputs(clients), found, numbers):
            self._admit(group)
        with self._open() as memory:
            memory.index.recipes.add(self._recipe_hash)
            memory.save()

    def admit_screened(self, rows: Records, schema: Schema, fold: Integers | None = None) -> None:
        """Check and record the screened training rows of a regression, their categories, and their folds (n,)."""
        self._admit(sets.list_fitted_sets(rows, schema, fold))
        self._admit(sets.list_numbers(rows, schema))

    def admit_unfiltered(self, table: Records, schema: Schema) -> None:
        """Check and record the recoded categories of the whole table, before `admit_screened` of a filtered study."""
        for group in sets.list_table_cells(table, schema, "cell", self._rows):
            self._admit(group)

    def admit_update(self, clients: Client, task: ClientTask) -> None:
        """Check and record the rows of a first update that is the gradient of a single batch."""
        if task.request.round or self._recipe.privacy.example_noise_multiplier:
            return
        for work in clients.plan_work(task):
            if len(work.sizes) == 1:
                origins = sets.find_origins(clients.training.task.train, next(iter(work.batches)).indices)
                self._admit([RowSet("train", "the rows of the first update", origins)])

    def admit_masks(self, request: Request) -> None:
        """Check and record the sites of a study's sum, if the request names them."""
        if request.kind != f"{MASKS}survivors" or not self._answers:
            return
        from quorate.privacy.secure_aggregation.common.pairwise_graph import SURVIVED

        sites = set(np.flatnonzero(request.tensors["stages"][0].numpy() == SURVIVED).tolist())
        digests = {each.digest for answer in self._answers.values() if not answer.scope for each in answer.sets}
        with self._open() as memory:
            for each in memory.index.sums:
                if each.sites == sites:
                    digests -= each.digests
            if digests:
                summed = SummedWith(training=self._training.id, name=self._training.name, digests=digests, sites=sites)
                self._hold(self._select_unapproved(memory, self._compare_sites(memory, summed)))
                memory.index.sums.append(summed)
                memory.save()
        self._has_sites = True

    @cached_property
    def _unfiltered(self) -> list[list[RowSet]]:
        """The sets of the table before the recipe's filter, each in a group of its own."""
        if self._rules.limits_epsilon:
            return []
        return [[each] for each in sets.list_unfiltered(self._recipe, self._data.rules.folder, self._rows)]

    def _list_unfiltered_inputs(self, clients: Client) -> list[list[RowSet]]:
        """Return the sets of a trained model's inputs before the recipe's filter; none without a filter."""
        task = clients.training.task
        if not (self._rows and clients.trains) or task.records is None or self._rules.limits_epsilon:
            return []
        recipe = self._recipe.with_task({"features": task.settled["features"]})
        table = read_whole_table(recipe, self._data.rules.folder)
        return sets.list_table_cells(table, task.records.schema, "input", self._rows)

    def _open(self) -> AbstractContextManager[Memory]:
        return open_memory(self._site, self._data.rules.root)

    def _select_remembered(self, group: Sequence[RowSet]) -> list[RowSet]:
        """Return the sets that have rows; none if every message has differential privacy."""
        return [each for each in group if len(each.origins) and not self._rules.limits_epsilon]

    def _admit(self, group: Sequence[RowSet]) -> None:
        """Check sets of people, and record them unless the study is held."""
        group = self._select_remembered(group)
        seen = hash_json([(each.role, each.scope, hashlib.sha256(each.origins.tobytes()).digest()) for each in group])
        if not group or seen in self._admitted:
            return
        with self._open() as memory:
            answer, members = self._identify(memory, group)
            findings = self._select_unapproved(memory, self._compare_filter(memory))
            findings += self._select_unapproved(memory, self._compare_sets(memory, answer, members))
            self._hold(findings)
            self._record_filter(memory)
            if all(each.id != answer.id for each in memory.index.answers):
                memory.add(answer, members)
        self._admitted.add(seen)
        self._answers[answer.id] = answer

    def _identify(self, memory: Memory, group: Sequence[RowSet]) -> tuple[Answer, Members]:
        """Express sets in the memory's own numbers of people. The first set holds the people of all others."""
        origins = np.unique(group[0].origins)
        key = bytes.fromhex(memory.index.key)
        if self._rules.person:
            hashes = self._data.identities.hash_people(origins, key)
        else:
            hashes = self._data.identities.hash_rows(origins, key, memory.choose_columns)
        numbers = memory.number_people(hashes)
        known = []
        counts = np.zeros((len(group), memory.slots), dtype=np.int32)
        for index, each in enumerate(group):
            places = np.searchsorted(origins, each.origins)
            weights = np.ones(len(places), dtype=np.int64) if each.weights is None else each.weights
            digest = int((hashes[places] * weights.astype(np.uint64)).sum())
            known.append(KnownSet(role=each.role, label=each.label, digest=digest))
            counts[index] = np.bincount(numbers[places] % SLOTS, weights, memory.slots).astype(np.int64)
        scope = group[0].scope
        id = hash_json([scope, sorted((each.role, each.digest) for each in known)])
        answer = Answer(
            id=id,
            training=self._training.id,
            name=self._training.name,
            scope=scope,
            is_split=self._is_split,
            sets=known,
            plan=self._reading,
        )
        return answer, Members(counts, np.packbits(np.bincount(numbers) > 0))

    def _compare_filter(self, memory: Memory) -> Iterator[Finding]:
        """Yield a finding if the recipe's tables have been asked about only with other filters."""
        if self._plan is not None:  # its approval covers its criteria and terms
            return
        others = find_other_filters(self._question, self._data.files, memory.index.filters)
        if self._rules.limits_epsilon:  # only refusals have no noise
            others = [each for each in others if each.is_refused and self._rows]
        if others and self._min_cell > 1:
            what = name_difference(self._question, others[-1].rows)
            text = f"its {what} differ from those of `{others[-1].name}`, which has asked about the same table"
            yield Finding(text, frozenset(["rows"]))
        others = find_other_products(self._terms, self._data.files, memory.index.filters)
        if others and self._min_cell > 1 and not self._rules.limits_epsilon:
            text = f"its terms and those of `{others[-1].name}` differ in a product, and were never tested together"
            yield Finding(text, frozenset(["rows"]))

    def _record_filter(self, memory: Memory, is_refused: bool = False) -> None:
        """Remember that the files that have been read were asked about with the recipe's filter."""
        if not (self._rows or self._recipe.task_properties.reads_table):
            return
        tables = {*self._data.files, *self._data.files.values()}
        known = memory.index.filters
        new = Filter(
            name=self._training.name, rows=self._question, tables=tables, is_refused=is_refused, terms=self._terms
        )
        if tables and not any(
            each.rows == new.rows and tables <= each.tables and new.terms == each.terms for each in known
        ):
            known.append(new)
            memory.save()

    def _compare_sets(self, memory: Memory, answer: Answer, members: Members) -> Iterator[Finding]:
        """Yield the ways in which new sets and earlier ones isolate a few people."""
        answers = [each for each in memory.index.answers if each.scope == answer.scope]
        known = {(each.role, each.digest) for other in answers for each in other.sets}
        known |= {("screened", digest) for role, digest in known if role == "train"}
        unknown = [index for index, each in enumerate(answer.sets) if (each.role, each.digest) not in known]
        if not unknown:
            return
        earlier = [each for each in answers if each.training != answer.training or each.id not in self._answers]
        # The screening has tested the studies of one plan together, and `_keep_to_plan` holds them to that.
        of_plan = [each for each in earlier if answer.plan and each.plan == answer.plan]
        earlier = [each for each in earlier if each not in of_plan]
        if not earlier:
            return
        new = Sets(answer, members.counts)
        limits = sorted({self._rules.min_cell, self._min_cell} - {1})  # under a larger one, more sets count as small
        counted = self._rules.counted
        has_values = answer.sets[0].role == sets.VALUES
        has_pair = False
        for other in earlier:
            known_members = memory.read_members(other)
            if has_values and not np.array_equal(known_members.everybody, members.everybody):
                continue  # other people are found, and approved, as such
            old = Sets(other, known_members.counts)
            pairs = [pair for limit in limits for pair in find_near_pairs(new, old, unknown, limit)]
            if pairs:
                has_pair = True
                pair = min(pairs, key=lambda each: each.people)
                text = f"{pair.new.label}, and {pair.old.label} in `{other.name}`, differ by {pair.people} of the"
                yield Finding(f"{text} {counted}", frozenset([other.plan or other.training]))
            elif limits:
                for label in find_regrouped(new, old, unknown):
                    text = f"{label} is merged otherwise than in `{other.name}`, and no test has seen the difference"
                    yield Finding(text, frozenset([other.plan or other.training]))
        if has_pair or has_values:
            return
        for other in of_plan:
            joined = answer.model_copy(update={"sets": [*new.answer.sets, *other.sets]})
            new = Sets(joined, np.vstack([new.counts, memory.read_members(other).counts]))
        for limit in limits:
            people = count_isolated(new, earlier, memory, limit)
            if people:
                linked = _select_linked(memory, members, earlier) or earlier
                names = ", ".join(list(dict.fromkeys(f"`{each.name}`" for each in linked))[-_MOST_SHOWN:])
                text = (
                    f"together with earlier studies, most recently {names}, it isolates {people} of the {counted}, if"
                    " sums over their rows, splits and categories are added and subtracted"
                )
                yield Finding(text, frozenset(each.plan or each.training for each in linked))

    def _compare_sites(self, memory: Memory, summed: SummedWith) -> Iterator[Finding]:
        """Yield a finding for each earlier sum of the same people whose sites differ by fewer than `min_sites`."""
        if self._rules.site_sums:
            return
        for each in memory.index.sums:
            if self._has_sites and each.training == summed.training:  # the masks refuse this themselves
                continue
            changed = sorted(each.sites ^ summed.sites)
            if each.digests & summed.digests and 0 < len(changed) < self._rules.min_sites:
                text = (
                    f"`{each.name}` has summed the same {self._rules.counted} with other sites, so the difference is a"
                    f" sum of only {len(changed)} of the sites, which needs `site_sums = true`"
                )
                yield Finding(text, frozenset([f"sites {changed}"]))

    def _select_unapproved(self, memory: Memory, findings: Iterator[Finding]) -> list[Finding]:
        """Return the findings that the operator has not approved for this recipe and these files, in any run."""
        if self._rules.similar_studies == "allow" or self._training.id in memory.index.begun_before:
            return []
        found = list(findings)
        if not found:
            return []
        approved = self._list_approved()
        return [each for each in found if not each.covers <= approved]

    def _list_approved(self) -> set[str]:
        approved = set[str]()
        for training in self._site.trainings():
            for overlap in training.approved_overlaps:
                is_same = all(self._data.files.get(path, sha) == sha for path, sha in overlap.files.items())
                if is_same and overlap.recipe == self._recipe_hash:
                    approved.update(overlap.covers)
        return approved

    def _hold(self, findings: Sequence[Finding], remarks: Sequence[str] = ()) -> None:
        """Raise `Held` if there are findings."""
        if not findings:
            return
        texts = list(dict.fromkeys(each.text for each in findings))
        if len(texts) > _MOST_SHOWN:
            texts[_MOST_SHOWN:] = [f"and {len(texts) - _MOST_SHOWN} more overlaps"]
        cause = f"the difference of two studies can reveal a person: {'; '.join([*texts, *remarks])}"
        covers = {item for each in findings for item in each.covers}
        raise self._ask(FIXED_TEXT, cause, covers, '; the rule `similar_studies = "allow"` never asks')

    def _ask(self, problem: str, cause: str, covers: set[str], advice: str = "") -> Held:
        """Return the error that holds the run. It asks for true values, too, so that the run waits only once."""
        question = ""
        # An operator who has refused true values must be able to approve the study that excludes them.
        is_separate = bool(covers) and any(each.true_values == "refused" for each in self._site.trainings())
        if self._true_values and not (is_separate or self.has_true_values()):
            self._training.request[true_values.TITLE] = self._true_values
            question = f" {self._true_values}"
            covers = covers | {true_values.TITLE}
        command = format_approval(self._site, self._training)
        error = Held(problem, f"it waits for you, as {cause}.{question} To allow it: {command}{advice}")
        error.overlap = self._describe_overlap(covers)
        return error

    def _describe_overlap(self, covers: set[str]) -> Overlap:
        """Return the scope of an approval of these items: this recipe, on the files that it has read."""
        return Overlap(recipe=self._recipe_hash, files=dict(self._data.files), covers=tuple(sorted(covers)))

    @cached_property
    def _recipe_hash(self) -> str:
        """A hash of the recipe, which is the same for a repeated run, and for all studies of a plan."""
        if self._plan is not None:
            return self._plan.id
        whole = parse_toml(self._site.recipe(self._training.id).read_text(encoding="utf-8"))
        whole.pop("name", None)
        criteria = list(self._recipe.tables["task"].get("rows") or ()) if self._recipe._fits_regression else []
        if len(criteria) > 1:  # the hash sorts keys, but an approval must not cover another order
            whole["order"] = criteria
        return hash_json(whole)


def _select_linked(memory: Memory, members: Members, answers: Sequence[Answer]) -> list[Answer]:
    """Return the answers that share people with `members`, directly or through others. Only these can isolate one."""
    people = [int.from_bytes(memory.read_members(each).everybody.tobytes(), "little") for each in answers]
    reached = int.from_bytes(members.everybody.tobytes(), "little")
    while adding := [each for each in people if each & reached and each & ~reached]:
        for each in adding:
            reached |= each
    return [answer for answer, each in zip(answers, people, strict=True) if each & reached]


def _describe_nearest(memory: Memory, members: Members, counted: str) -> Iterator[str]:
    """Yield a sentence on the overlap with the earlier study whose people are the most similar, if there is one."""
    overlaps = []
    for answer in memory.index.answers:
        if answer.scope not in _ANSWERED:
            continue
        other = memory.read_members(answer).everybody
        length = min(len(other), len(members.everybody))
        shared = int.from_bytes((other[:length] & members.everybody[:length]).tobytes()).bit_count()
        added = int.from_bytes(members.everybody.tobytes()).bit_count() - shared
        dropped = int.from_bytes(other.tobytes()).bit_count() - shared
        text = f"it shares {shared:,} {counted} with `{answer.name}`, adds {added:,} and leaves out {dropped:,}"
        overlaps.append((added + dropped, text))
    if overlaps:
        yield min(overlaps)[1]
