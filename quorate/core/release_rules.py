"""The rules of earlier releases that a run keeps, so that an upgrade changes neither its data nor its model."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, fields, replace
from typing import Any


@dataclass(frozen=True)
class ReleaseRules:
    """The earlier rules that apply to a run; by default, none. Its server and its sites have the same.

    Args:
        old_reading: Whether tables are read as up to version 0.3; see `quorate.tasks.readers.old_reading`.
        old_splits: Whether their rows are split as up to version 0.3; see `quorate.tasks.common.split_options`.
        before_0_5: Whether the run began with version 0.4 or earlier, in which `held_out` also replaces a table's
            `test = 0.2` that the recipe states. See also `quorate.federated.running_statistics`.
        before_0_6: Whether the run began with version 0.5 or earlier, which reads fewer forms of amounts, and takes a
            second header row for data.
        before_0_8: Whether the run began with version 0.7 or earlier, which reads `2_IU` as a number, and takes a
            workbook's dates for missing values if their column also has numbers.
        before_0_10: Whether the run began with version 0.9 or earlier, which takes full-width letters and digits for
            other characters than the usual ones, and reads damaged text instead of refusing it.
    """

    old_reading: bool = False
    old_splits: bool = False
    before_0_5: bool = False
    before_0_6: bool = False
    before_0_8: bool = False
    before_0_10: bool = False

    @classmethod
    def from_facts(cls, facts: Mapping[str, Any]) -> ReleaseRules:
        """Return the rules of a stored run, given its `run.json`."""
        if "rules" in facts:
            rules = cls.from_names(facts["rules"])
            return replace(
                rules,
                before_0_6=rules.before_0_6 or began_before(facts, 6),
                before_0_8=rules.before_0_8 or began_before(facts, 8),
                before_0_10=rules.before_0_10 or began_before(facts, 10),
            )
        return cls(
            old_reading=began_before(facts, 4),
            old_splits="splits" not in facts,
            before_0_5=began_before(facts, 5),
            before_0_6=began_before(facts, 6),
            before_0_8=began_before(facts, 8),
            before_0_10=began_before(facts, 10),
        )

    @classmethod
    def from_names(cls, names: Collection[str]) -> ReleaseRules:
        """Return the rules that `list_names` has listed."""
        return cls(**{each.name: each.name in names for each in fields(cls)})

    def list_names(self) -> list[str]:
        """Return the names of the earlier rules that apply, for files and messages."""
        return [name for name, applies in asdict(self).items() if applies]


RULES_OF_0_9 = ReleaseRules(before_0_10=True)
RULES_OF_0_7 = replace(RULES_OF_0_9, before_0_8=True)
RULES_OF_0_5 = replace(RULES_OF_0_7, before_0_6=True)
RULES_OF_0_4 = replace(RULES_OF_0_5, before_0_5=True)
RULES_OF_0_3 = replace(RULES_OF_0_4, old_reading=True, old_splits=True)


def began_before(facts: Mapping[str, Any], minor: int) -> bool:
    """Return whether a version before 0.`minor` has created a `run.json`."""
    return str(facts.get("quorate")).startswith(tuple(f"0.{each}." for each in range(minor)))
