"""Rows of a table in a request: values by column name, which are read and encoded as `quorate predict` does it."""

from quorate.runs._model.raw_inputs import EXAMPLE as EXAMPLE
from quorate.runs._model.raw_inputs import encode_rows as encode_rows
