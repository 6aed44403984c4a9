"""How the rows of a table become a model's inputs, as JSON that the model's owner sends to a client.

The schema reveals statistics of the training data: the median and the spread of each numeric column, whether it had
missing values, and the names of categories and classes. It is sent only if the owner agrees.
"""

from __future__ import annotations

import math
from pathlib import Path

import polars as pl
from pydantic import BaseModel, ConfigDict, Field, ValidationError, field_validator
from torch import Tensor

from quorate.core import limits
from quorate.core.doubts import resolve_notes
from quorate.core.errors import DataError, RunError
from quorate.tasks import Task
from quorate.tasks.columns import normalize_name
from quorate.tasks.columns.encoding import Feature
from quorate.tasks.columns.site_files import read_site_file
from quorate.tasks.columns.tables import SITE, Rows, read_columns
from quorate.tasks.columns.trained import TrainedColumns
from quorate.tasks.common.split_options import SplitOptions, use_split_options
from quorate.tasks.data.new_rows import NewRows
from quorate.tasks.data_gate.column_settings import ColumnSettings, Kind
from quorate.tasks.readers.old_reading import use_old_reading
from quorate.tasks.tabular.prediction import TableReader, encode_new_rows

SHARE_FLAG = "--share-columns"


class TableSchema(BaseModel):
    """The description of a table's columns.

    Args:
        features: The encoding of each input column and, as the last entry, the classes.
        settings: The entries of the owner's `site.toml` about these columns.
        sheet: The sheet of a workbook; "": the largest visible one.
        encoding: The encoding of a text file; "": it is detected.
        old_reading: Whether the model was trained on a table as version 0.3 read it.
        before_0_6: Whether its training began with version 0.5 or earlier.
        before_0_8: Whether its training began with version 0.7 or earlier.
        before_0_10: Whether its training began with version 0.9 or earlier.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    features: tuple[Feature, ...] = Field(min_length=2, max_length=limits.COLUMNS)
    settings: dict[str, ColumnSettings] = Field(default_factory=dict, max_length=limits.COLUMNS)
    sheet: str = Field(default="", max_length=1000)
    encoding: str = Field(default="", pattern=r"^[\w .-]{0,40}$")
    old_reading: bool = False
    before_0_6: bool = False
    before_0_8: bool = False
    before_0_10: bool = False

    @field_validator("features")
    @classmethod
    def _check_features(cls, features: tuple[Feature, ...]) -> tuple[Feature, ...]:
        """Require finite centers, positive finite scales, and a last column with at least two classes."""
        if not all(math.isfinite(each.center) and 0 < each.scale < math.inf for each in features):
            raise ValueError("a column's center or scale is out of range")
        if features[-1].kind != "category" or len(features[-1].categories) < 2:
            raise ValueError("the last column has no classes")
        return features


def describe_table(task: Task) -> bytes:
    """Return the schema of a task's table as JSON.

    Raises:
        RunError: if the task is not `table`, or does not predict classes.
    """
    reader = task.read_rows
    if not isinstance(reader, TableReader) or not reader.features[-1].categories:
        raise RunError(f"{SHARE_FLAG} is for runs of the task `table` that predict classes", "leave it out")
    used, source = {normalize_name(each.name) for each in reader.features}, reader.source
    written = reader._get_settings()
    schema = TableSchema(
        features=tuple(reader.features),
        settings={name: each for name, each in written.items() if normalize_name(name) in used},
        sheet=source.sheet,
        encoding=source.encoding,
        old_reading=source.old_reading,
        before_0_6=source._before_0_6,
        before_0_8=source._before_0_8,
        before_0_10=source._before_0_10,
    )
    return schema.model_dump_json(by_alias=True, exclude_defaults=True).encode()


def read_table(path: Path, description: bytes | None) -> NewRows:
    """Read and encode a client's table, as `quorate predict` does with the owner's run.

    A `site.toml` beside the table takes precedence over the owner's.

    Args:
        description: The JSON that the owner has sent; None if it has sent none.

    Raises:
        QuorateError: if there is no valid description, or the table does not fit it.
    """
    if description is None:
        raise DataError(
            f"`{path}` is a table, and the model's owner has not said how its columns become inputs",
            f"ask the owner to add {SHARE_FLAG}; or give inputs that are already encoded, as .npy",
        )
    try:
        schema = TableSchema.model_validate_json(description)
    except ValidationError as error:
        raise DataError(
            f"the model's owner has sent an invalid description of columns: {error.errors()[0]['msg'][:200]}",
            "use the same version of quorate on all machines",
        ) from None
    settings = schema.settings
    if own := read_site_file(path.parent / SITE):
        settings = TrainedColumns(settings=settings).complete(own, [each.name for each in schema.features[:-1]], SITE)

    def read(*, needed: dict[str, Kind | None]) -> Rows:
        """Read the needed columns of the client's table file as `Rows`, with the reader's notes."""
        table, columns = read_columns(path, settings, needed, encoding=schema.encoding, sheet=schema.sheet, partly=True)
        files = pl.zeros(len(next(iter(columns.values())).values), pl.Int64, eager=True)
        return Rows(columns, files, [f"{path.name}: {note}" for note in table.notes])

    options = SplitOptions(before_0_6=schema.before_0_6, before_0_8=schema.before_0_8, before_0_10=schema.before_0_10)
    with use_old_reading(schema.old_reading), use_split_options(options):
        rows = encode_new_rows(read, schema.features)
    return rows._replace(notes=resolve_notes(rows.notes))


def require_labels(rows: NewRows, classes: Tensor) -> None:
    """Raise if a predicted class (n,) has no label in the owner's schema.

    Raises:
        RunError: naming the class.
    """
    if rows.classes is not None and int(classes.max()) >= len(rows.classes):
        raise RunError(
            f"the model predicts class {int(classes.max())}, but its owner has named only {len(rows.classes)} classes"
        )
