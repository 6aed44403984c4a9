"""Says whose each record is: by the site's rule `person`, or else by the recipe's `group`. Without both, rows count."""

from __future__ import annotations

from dataclasses import dataclass, fields

import numpy as np

from quorate.tasks.people.origins import UNKNOWN
from quorate.tasks.records import Integers, Records


@dataclass(frozen=True)
class IdentifiedRecords(Records):
    """Records whose people may differ from the clusters in `Records.person`.

    Args:
        origin: The id (n,) by which a site's data gate recognizes each row's person, or the row, in later studies.
        counted: The id (n,) of the person as whom each row counts.
    """

    origin: Integers
    counted: Integers


def identify_records(records: Records, origin: Integers, counted: Integers | None = None) -> IdentifiedRecords:
    """Return the records together with their people, who are the origins unless `counted` is given."""
    arrays = {each.name: getattr(records, each.name) for each in fields(Records)}
    return IdentifiedRecords(**arrays, origin=origin, counted=origin if counted is None else counted)


def get_people(records: Records) -> Integers:
    """Return the id (n,) of the person as whom each row counts; all blank ones are `UNKNOWN`."""
    people = records.counted if isinstance(records, IdentifiedRecords) else records.person
    return np.maximum(people, UNKNOWN)


def get_origins(records: Records) -> Integers:
    """Return `IdentifiedRecords.origin`; for other records, their people."""
    return records.origin if isinstance(records, IdentifiedRecords) else get_people(records)
