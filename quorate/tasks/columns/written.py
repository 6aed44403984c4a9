"""Parses numbers and dates as people write them: with units, currencies and thousands separators, in several locales.

The whole column resolves ambiguous cells: `1.625` could be two different numbers, but not in a column that also has
`12.5` or `1.234.567`.
"""

from __future__ import annotations

import re
from typing import NamedTuple

import polars as pl

from quorate.tasks.columns import MISSING
from quorate.tasks.columns.amounts import CURRENCY, LONG_UNIT, normalize_amounts
from quorate.tasks.columns.earlier_runs import began_before_0_6, began_before_0_8
from quorate.tasks.columns.spellings import normalize_cell
from quorate.tasks.readers.old_reading import is_old_reading

_SIGNS = {"\u2212": "-", "\u2013": "-", "\u00a0": " ", "\u202f": " ", "\u2009": " ", "\u2019": "'"}
_PLAIN = r"^[+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d{1,3})?$"
_THREE = r"^[+-]?[1-9]\d{0,2}\.\d{3}$"  # thousands, or decimals
_CELL_OF_0_5 = (
    r"^(?P<open>\()?(?P<minus>[+-]?) ?(?P<before>(?:\p{L}{3} |[^\p{L}\p{N}\s.,'()+/<>=~-]{1,3}) ?)?(?P<second>-?)"
    r"(?P<number>\d[\d.,' ]*|\.\d+)(?P<exponent>[eE][+-]?\d{1,3})?"
    r"(?P<after> ?[^\p{N}\s.,'()+/<>=~-]\S{0,9})?(?P<last>-?)(?P<close>\))?$"
)
_CELL = (
    rf"^(?P<open>\()?(?P<minus>[+-]?) ?(?P<before>(?:{CURRENCY}"
    r"|\p{L}{3} |[^\p{L}\p{N}\s.,'()+/<>=~-]{1,3}) ?)?(?P<second>-?)"
    r"(?P<number>\d[\d.,' ]*|\.\d+)(?P<exponent>[eE][+-]?\d{1,3})?"
    rf"(?P<after> ?(?:{LONG_UNIT}"
    r"|[^\p{N}\s.,'()+/<>=~-](?:[^\s()]{0,9}|\S{0,9})))?(?P<last>-?)(?P<close>\))?$"
)
_IN_LAKHS = r"^[1-9]\d?(?:,\d\d)+,\d{3}(?:\.\d*)?$"  # 12,34,567.5
_WITH_POINT = r"^(?:(?:[1-9]\d{0,2}(?:,\d{3})+|[1-9]\d{0,2}(?:[' ]\d{3})+|\d+)(?:\.\d*)?|\.\d+)$"  # 1,234.5 or 1'234.5
_WITH_COMMA = r"^(?:[1-9]\d{0,2}(?:\.\d{3})+|[1-9]\d{0,2}(?:[' ]\d{3})+|\d+)(?:,\d*)?$"  # 1.234,5 or 1 234,5
_PLAIN_COMMA = r"^-?(?:[1-9]\d{0,2}(?:\.\d{3})+|\d+)(?:,\d*)?$"
_TIME = (
    r"(?:[T ](?P<hour>\d{1,2}):(?P<minute>\d{2})(?::(?P<second>\d{2})(?:[.,]\d+)?)?(?: ?(?:Z|UTC|[+-]\d\d:?\d\d))?)?$"
)
_DATE = r"^(?P<a>\d{1,4})(?P<mark>[-/.])(?P<b>\d{1,2})[-/.](?P<c>\d{1,4})\.?" + _TIME
_MONTHS = (
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
)
_MONTH_NUMBERS = {each: number for number, name in enumerate(_MONTHS, 1) for each in (name, name[:3])} | {"sept": 9}
_DAY, _MONTH = r"(?P<day>\d{1,2})(?:st|nd|rd|th)?", rf"(?P<month>(?i:{'|'.join(_MONTH_NUMBERS)}))\.?"
_YEAR = r"'?(?P<year>\d{4}|\d{2})(?P<time>[T :]\d{1,2}:\d\d.*)?$"
_WITH_NAMES = (rf"^{_DAY}\.?[ /-]*{_MONTH},?[ /-]*{_YEAR}", rf"^{_MONTH}[ /-]*{_DAY}[, /-]+{_YEAR}")
_LIKE_NUMBER = re.compile(
    r"[(+\u2212-]?(?:[^\w\s]{0,3}|[A-Z]{3} ) ?\d[\d.,/:'\s-]*(?:[eE][+-]?\d+)?\s?(?:%|[^\w\s]|\w{1,3})?-?\)?"
)
_ESCAPE = re.compile(r"[\x1b\x9b]")  # begins a sequence for terminals, such as `\x1b[2J`
_OLD_FORMS = ("%d %b %Y", "%d-%b-%Y", "%d-%b-%y", "%d. %B %Y", "%d %B %Y", "%b %d, %Y", "%B %d, %Y")
_SAMPLE, _LEAST = 1000, 0.5  # cells that show whether a column can hold numbers, and the share that must look so
FIRST_YEAR = 1931
"""The earliest year that a two-digit year can mean, unless a column's settings name another."""
_MANY_DAYS = 15  # different numbers that are more likely days of a month than years


class Numbers(NamedTuple):
    """The result of parsing a column as numbers.

    Args:
        values: (n,), Float64; null where a cell is not a number.
        point: the decimal mark, "." or ",".
        unclear: an example cell whose value depends on the decimal mark, if the column does not determine it; else
            None.
        units: the distinct units written with the numbers; "" for no unit.
    """

    values: pl.Series
    point: str
    unclear: str | None
    units: list[str]


class Dates(NamedTuple):
    """The result of parsing a column as dates.

    Args:
        values: (n,), Float64, days since 1970; null where a cell is not a date.
        order: "year first", "day first" or "month first".
        unclear: an example cell that could be day first or month first, if the column does not determine the order;
            else None.
        short_years: the different years that were written with two digits, ascending.
        may_begin_with_year: a cell such as `24-05-31`, if the column fits that order better; else None.
    """

    values: pl.Series
    order: str
    unclear: str | None
    short_years: tuple[int, ...] = ()
    may_begin_with_year: str | None = None


def looks_like_number(cell: str) -> bool:
    """Return whether a cell looks like a number or a date, in any locale."""
    return _LIKE_NUMBER.fullmatch(normalize_cell(cell).strip()) is not None and not _ESCAPE.search(cell)


def unambiguous_numbers(text: pl.Series) -> pl.Series | None:
    """Parse a column of plain, machine-formatted numbers as (n,) Float64, with null for missing values.

    Return None if a cell is not such a number, if the dots could be thousands separators, or if some cells are codes
    such as `0012`.
    """
    sample = _sample_cells(text)
    numbers = sample.filter(sample.cast(pl.Float64, strict=False).is_not_null())
    if len(numbers) < _LEAST * len(sample):
        return None
    pointed = numbers.filter(numbers.str.contains(".", literal=True))
    if bool(pointed.str.contains(_THREE).all()) and bool(text.str.contains(".", literal=True).any()):
        return None
    values = text.cast(pl.Float64, strict=False)
    is_number = values.is_finite().fill_null(False)
    if int(is_number.sum()) < len(text) - text.null_count():
        if not bool(text.filter(~is_number).str.strip_chars().str.contains(MISSING).all()):
            return None
        values = values.set(~is_number, None)
    is_code = text.is_between(pl.lit("00"), pl.lit("0:"), closed="left")  # a zero and a digit: ":" follows "9"
    return None if bool(is_code.any()) else values.rechunk()


def _sample_cells(text: pl.Series) -> pl.Series:
    """Return an evenly spaced sample of a column's non-null cells."""
    present = text.drop_nulls()
    return present.gather_every(max(1, len(present) // _SAMPLE))


def mostly_numbers(text: pl.Series) -> bool:
    """Return whether at least half of a column's texts look like numbers."""
    sample = _sample_cells(text).cast(pl.String)
    if not sample.str.contains(r"\d").any():
        return False
    alike = _split_cells(sample)["number"].is_not_null()
    return float(alike.mean() or 0.0) >= _LEAST  # type: ignore[arg-type]


def _split_cells(text: pl.Series) -> pl.DataFrame:
    """Split cells into signs, digits and units: the groups of `_CELL`, all null where a cell is no number."""
    text = text.str.replace_many(_SIGNS)
    if began_before_0_6():
        return text.str.extract_groups(_CELL_OF_0_5).struct.unnest()
    parts = normalize_amounts(text).str.extract_groups(_CELL).struct.unnest()
    if not began_before_0_8():  # an underscore joins the parts of a code, such as `2_IU` or `1_000`, and begins no unit
        parts = parts.select(pl.when(~pl.col("after").str.contains("^ ?_").fill_null(False)).then(pl.all()).name.keep())
    number = parts["number"].str.strip_chars()
    is_in_lakhs = number.str.contains(_IN_LAKHS).fill_null(False)
    return parts.with_columns(number.str.replace_all(",", "", literal=True).zip_with(is_in_lakhs, number))


def read_numbers(text: pl.Series, point: str = "") -> Numbers:
    """Parse a column of text as numbers, detecting the decimal mark, signs and units.

    Args:
        text: (n,), strings without blanks around them, or an Enum of them; null where a value is missing.
        point: the decimal mark, if it is known.
    """
    if isinstance(text.dtype, pl.Enum):
        numbers = read_numbers(text.dtype.categories, point)
        return numbers._replace(values=numbers.values.gather(text.to_physical()))
    present = text.len() - text.null_count()
    sample = _sample_cells(text)
    if point != "," and bool(sample.str.contains(_PLAIN).all()) and int(text.str.contains(_PLAIN).sum()) == present:
        pointed = text.filter(text.str.contains(".", literal=True))
        every = len(pointed) > 0 and bool(pointed.str.contains(_THREE).all())
        return Numbers(text.cast(pl.Float64, strict=False), ".", pointed[0] if every and not point else None, [""])
    needs_comma = not bool(sample.str.strip_chars_start("-").str.contains(_WITH_POINT).all())
    if point != "." and needs_comma and bool(text.str.contains(_PLAIN_COMMA).all()):
        has_thousands = bool(text.str.contains(".", literal=True).any())
        plain = text.str.replace_all(".", "", literal=True) if has_thousands else text
        plain = plain.str.replace(",", ".", literal=True)
        return Numbers(plain.cast(pl.Float64, strict=False), ",", None, [""])
    parts = _split_cells(text)
    number = parts["number"].str.strip_chars()
    found = number.drop_nulls()
    fits = [mark for mark, form in ((".", _WITH_POINT), (",", _WITH_COMMA)) if bool(found.str.contains(form).all())]
    unclear = None
    if point:
        mark = point
    elif len(fits) == 2 and len(marked := text.filter(number.str.contains("[.,]"))):
        mark, unclear = ".", marked[0]
    else:
        mark = fits[0] if fits else _majority_decimal_mark(found)
    number = _null_unless(number, number.str.contains(_WITH_POINT if mark == "." else _WITH_COMMA))
    plain = number.str.replace_all(r"[' ,]" if mark == "." else r"[' .]", "").str.replace(",", ".", literal=True)
    signs = (parts["open"].is_not_null() & parts["close"].is_not_null()) | pl.Series(
        (parts["minus"] + parts["second"] + parts["last"]).str.contains("-", literal=True)
    )
    values = (plain + parts["exponent"].fill_null("")).cast(pl.Float64, strict=False)
    beside = (parts["before"].fill_null("") + parts["after"].fill_null("")).str.strip_chars()
    shows_unit = values.is_not_null()
    if not began_before_0_6() and beside.str.contains(rf"^(?:%|{CURRENCY})$").any():
        shows_unit &= (values != 0) | (beside != "")  # a bare 0 is the same in every currency
    units = beside.filter(shows_unit).unique().sort().to_list()
    negative = pl.select(pl.when(signs.fill_null(False)).then(-values).otherwise(values)).to_series()
    return Numbers(negative.alias(text.name), mark, unclear, units)


def read_dates(text: pl.Series, order: str = "", first_year: int = FIRST_YEAR) -> Dates:
    """Parse a column of text as dates, detecting the order of day, month and year.

    Args:
        text: (n,), strings without blanks around them, or an Enum of them; null where a value is missing.
        order: "day first", "month first" or "year first", if it is known.
        first_year: the earliest year that a two-digit year can mean.
    """
    if isinstance(text.dtype, pl.Enum):
        dates = read_dates(text.dtype.categories, order, first_year)
        return dates._replace(values=dates.values.gather(text.to_physical()))
    sample = _sample_cells(text)
    if sample.str.contains(_DATE).any():
        return _read_numeric_dates(text, order, first_year)
    if is_old_reading():
        if _read_old_named_dates(sample).values.is_not_null().any():
            return _read_old_named_dates(text)
    elif any(sample.str.contains(form).any() for form in _WITH_NAMES):
        return _read_numeric_dates(_replace_month_names(text), "day first", first_year)
    return Dates(text.clear(len(text)).cast(pl.Float64), "", None)


def _replace_month_names(text: pl.Series) -> pl.Series:
    """Rewrite dates with English month names in the numeric form `1.3.85`; other texts become null."""
    month = pl.col("month").str.to_lowercase().replace_strict(_MONTH_NUMBERS, default=None, return_dtype=pl.Int32)
    time = pl.col("time").str.replace("^:", " ").fill_null("")
    numeric = pl.format("{}.{}.{}{}", "day", month, "year", time)
    first, second = (text.str.extract_groups(form).struct.unnest().select(numeric).to_series() for form in _WITH_NAMES)
    return first.fill_null(second).alias(text.name)


def _read_numeric_dates(text: pl.Series, order: str, first_year: int) -> Dates:
    """Parse all-digit dates as days since 1970, inferring the order of day, month and year if not given."""
    parts = text.str.extract_groups(_DATE).struct.unnest()
    a, b, c = (parts[name].cast(pl.Int32, strict=False) for name in "abc")
    year_first = parts["a"].str.len_chars() == 4
    unclear = may_begin_with_year = None
    if order == "year first" or bool(year_first.drop_nulls().all()):
        found, year, month, day = "year first", a, b, c
        digits = parts["a"].str.len_chars()
    else:
        found = order
        if not found:
            dotted = bool((parts["mark"].drop_nulls() == ".").all())
            can_begin = {"day first": not (b > 12).any(), "month first": not dotted and not (a > 12).any()}
            fitting = [each for each, can in can_begin.items() if can]
            found = fitting[0] if fitting else "day first"
            different = text.filter((a != b).fill_null(False))
            unclear = different[0] if len(fitting) == 2 and len(different) else None
        day, month = (a, b) if found == "day first" else (b, a)
        year, digits = c, parts["c"].str.len_chars()
        if not order and 2 * a.count() > text.count() and _fits_year_first(parts, a, b, c):
            may_begin_with_year = text.filter(a.is_not_null())[0]
    short = (digits <= 2).fill_null(False)
    year = (first_year + (year - first_year) % 100).zip_with(short, year)
    frame = pl.DataFrame({"year": year, "month": month, "day": day})
    written = frame.select(pl.format("{}-{}-{}", "year", "month", "day")).to_series()
    days = written.str.to_date("%Y-%m-%d", strict=False).cast(pl.Int32).cast(pl.Float64)
    hours = parts["hour"].cast(pl.Float64).fill_null(0) + parts["minute"].cast(pl.Float64).fill_null(0) / 60
    short_years = tuple(year.filter(short & days.is_not_null()).unique().sort())
    return Dates((days + hours / 24).alias(text.name), found, unclear, short_years, may_begin_with_year)


def _fits_year_first(parts: pl.DataFrame, a: pl.Series, b: pl.Series, c: pl.Series) -> bool:
    """Return whether dates with three two-digit parts are more likely year-month-day than in another order."""
    is_short = all(bool((parts[name].str.len_chars() == 2).all()) for name in "abc")
    if not is_short or not (b.is_between(1, 12) & c.is_between(1, 31)).all():
        return False
    days, years = c.drop_nulls().n_unique(), a.drop_nulls().n_unique()
    return not a.is_between(1, 31).all() or (days >= _MANY_DAYS and 1 < years < days / 2)


def _read_old_named_dates(text: pl.Series) -> Dates:
    """Read dates with English names of months as version 0.3 did, where `85` is the year 85."""
    best = pl.Series(text.name, [None] * len(text), pl.Float64)
    for form in _OLD_FORMS:
        days = text.str.to_date(form, strict=False).cast(pl.Int32).cast(pl.Float64)
        best = days if days.null_count() < best.null_count() else best
    return Dates(best, "day first", None)


def _majority_decimal_mark(found: pl.Series) -> str:
    """Return the decimal mark that fits most numbers of a column in which none fits all."""
    return "," if int(found.str.contains(_WITH_COMMA).sum()) > int(found.str.contains(_WITH_POINT).sum()) else "."


def _null_unless(series: pl.Series, condition: pl.Series) -> pl.Series:
    """Return a series with null where a condition does not hold."""
    return series.set(~condition.fill_null(False), None)
