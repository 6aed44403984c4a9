"""The encoding of a table's columns as a module, so that an exported model takes them as the files hold them."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

import polars as pl
import torch
from torch import Tensor, nn

from quorate.tasks.columns import ByName
from quorate.tasks.columns.derived import compute_derived, count_derived, limit_smoothly
from quorate.tasks.columns.encoding import (
    _FAR,
    LIMIT,
    MOST_CATEGORIES,
    Feature,
    _choose_dtype,
    _ExactFeature,
    lookup_indices,
)
from quorate.tasks.columns.tables import _is_positional_name
from quorate.tasks.columns.trained import find_usual_range
from quorate.tasks.columns.written import read_numbers
from quorate.tasks.data_gate.column_settings import ColumnSettings
from quorate.tasks.tabular.prediction import TableReader

_MARKERS = ("", "?", ".", "-", "--", "NA", "N/A", "#N/A", "<NA>", "NaN", "null", "None", "nil")


class _Category(nn.Module):
    """Takes positions (n,) in `names`: -1 for a missing value, and `len(names)` for another one."""

    def __init__(self, feature: Feature, settings: ColumnSettings) -> None:
        super().__init__()
        self.names = feature.categories
        self.settings = settings

    def forward(self, places: Tensor) -> tuple[Tensor, Tensor]:
        count = len(self.names)
        is_unknown = places >= count + (count == MOST_CATEGORIES)  # then the training had others, too
        return (places[:, None] == torch.arange(count + 1)).float(), is_unknown


class _Number(nn.Module):
    """Takes float64 (n,), with NaN for a missing value; or positions, if the site maps words to the numbers."""

    constants: Tensor
    codes: Tensor
    meanings: Tensor

    def __init__(self, feature: Feature, settings: ColumnSettings, usual: tuple[float, float]) -> None:
        super().__init__()
        self.feature = feature
        self.settings = settings
        self.names = tuple(dict.fromkeys(map(str, settings.values.values())))
        factor = settings.factor if feature.kind == "number" else 1.0
        # As tensors, since the exporter of ONNX rounds Python's numbers to float32.
        constants = torch.tensor([factor, feature.center, feature.scale, *usual], dtype=torch.float64)
        self.register_buffer("constants", constants)
        self.register_buffer("codes", _parse_numbers(settings.missing))
        self.register_buffer("meanings", _parse_numbers(self.names))

    def forward(self, given: Tensor) -> tuple[Tensor, Tensor]:
        factor, center, scale, low, high = (self.constants[place : place + 1] for place in range(5))
        values = self.meanings[given] if self.names else given
        is_missing = values.isnan()
        if self.settings.missing and not self.names:
            is_missing = is_missing | (values[:, None] == self.codes).any(dim=1)
        values = values * factor
        is_unusual = ~is_missing & ((values < low) | (values > high))
        if self.names:
            is_unusual = is_unusual | (given >= len(self.names))
        x = ((values - center) / scale).masked_fill(is_missing, 0.0)
        if not isinstance(self.feature, _ExactFeature):
            x = x.float().clamp(-_FAR, _FAR)
        number = limit_smoothly(x, LIMIT) if self.feature.limited else x
        parts = [number[:, None]]
        if self.feature.missing:
            parts.append(is_missing.to(x.dtype)[:, None])
        if count_derived(self.feature):
            parts.append(compute_derived(self.feature, values, x, is_missing).transpose(0, 1))
        return torch.cat(parts, dim=1), is_unusual


def _parse_numbers(texts: Iterable[str]) -> Tensor:
    """Return the numbers that texts stand for, followed by NaN."""
    values = read_numbers(pl.Series([*texts, "0"], dtype=pl.String), ".").values.fill_null(math.nan)
    return torch.tensor([*values[:-1], math.nan], dtype=torch.float64)


class RawColumns(nn.Module):
    """Maps columns (n,), by their headings, to the model's inputs (n, width) and a mask (n,) of unusual rows."""

    def __init__(self, reader: TableReader) -> None:
        super().__init__()
        described = ByName(reader._get_settings())
        self._units = {} if reader._trained is None else reader._trained.units
        self._dtype = _choose_dtype(reader.features)
        self._encoders: dict[str, _Category | _Number] = {}
        for feature in reader.features[:-1]:
            settings = described[feature.name] if described.has(feature.name) else ColumnSettings()
            heading = feature.name if _is_positional_name(settings.source) else settings.source or feature.name
            if feature.kind == "category":
                self._encoders[heading] = _Category(feature, settings)
            else:
                self._encoders[heading] = _Number(feature, settings, find_usual_range(feature, reader._ranges))
        self.encoders = nn.ModuleList(self._encoders.values())

    def forward(self, columns: Mapping[str, Tensor]) -> tuple[Tensor, Tensor]:
        """Encode the columns."""
        pairs = [encode(columns[heading]) for heading, encode in zip(self._encoders, self.encoders, strict=True)]
        inputs = torch.cat([x.to(self._dtype) for x, _ in pairs], dim=1)
        return inputs, torch.stack([mask for _, mask in pairs]).any(dim=0)

    def make_example(self) -> dict[str, Tensor]:
        """Return two rows."""
        listed = self.list_categories()
        return {name: torch.zeros(2, dtype=torch.int64 if name in listed else torch.float64) for name in self._encoders}

    def list_categories(self) -> dict[str, list[str]]:
        """Return the known values of the columns that are given as positions."""
        encoders = self._encoders.items()
        return {name: list(each.names) for name, each in encoders if each.names or isinstance(each, _Category)}

    def list_spellings(self) -> dict[str, tuple[dict[str, int], int]]:
        """Return for each column of `list_categories` the positions of texts, and that of all other texts."""
        found = {}
        for heading, names in self.list_categories().items():
            settings = self._encoders[heading].settings
            own = {name: place for place, name in enumerate(names)}
            meant = lookup_indices(pl.Series(map(str, settings.values.values()), dtype=pl.String), own, len(names))
            exact = own | dict(zip(settings.values, meant, strict=True)) | dict.fromkeys(settings.missing, -1)
            known = dict.fromkeys(_MARKERS, -1) | exact
            variants = {each: place for text, place in known.items() for each in _list_variants(text)}
            found[heading] = (variants | exact, len(names))
        return found

    def describe(self, has_strings: bool) -> dict[str, str]:
        """Return what each input holds."""
        found = {}
        for heading, each in self._encoders.items():
            if isinstance(each, _Number) and not each.names:
                unit = self._units.get(each.feature.name) or (
                    each.settings.factor == 1 and (each.settings.unit or each.feature.unit)
                )
                unit = "days since 1970-01-01" if each.feature.kind == "date" else unit
                found[heading] = f"float64{f' in {unit}' if unit else ''}; NaN if missing"
            elif has_strings:
                found[heading] = f'string, one of {list(each.settings.values or each.names)}; "" if missing'
            else:
                found[heading] = f"int64, the position in {list(each.names)}; -1 if missing, {len(each.names)} if other"
            if each.settings.values:
                found[heading] += f"; the file's values mean {each.settings.values}"
        return found


def _list_variants(text: str) -> list[str]:
    """Return the usual spellings that mean the same."""
    whole = text.removesuffix(".0")
    if whole.removeprefix("-").isdigit():
        return [whole, f"{whole}.0"]
    return [text, text.lower(), text.upper(), text.capitalize(), text.title()]
