"""Dates and times of Stata, SPSS and SAS, which only a column's display format tells from other numbers."""

from __future__ import annotations

import re
from datetime import date

import polars as pl

from quorate.tasks.columns import Cells

_SECONDS = 86_400  # of a day
_YEAR_1960 = (date(1960, 1, 1) - date(1970, 1, 1)).days
_YEAR_1582 = (date(1582, 10, 14) - date(1970, 1, 1)).days
_FORMATS: dict[str, tuple[tuple[str, int, int | None], ...]] = {
    "Stata": (
        (r"%-?t?d.*", 1, _YEAR_1960),
        (r"%-?t[cC].*", 1000 * _SECONDS, _YEAR_1960),
    ),
    "SPSS": (
        (r"[AEJS]?DATE|DATETIME|YMDHMS|MOYR|QYR|WKYR", _SECONDS, _YEAR_1582),
        (r"[DM]?TIME", _SECONDS, None),
    ),
    "SAS": (
        (
            r"DATETIME|DATEAMPM|MDYAMPM|DT(DATE|MONYY|WKDATX|YEAR|YYQC)|(B|E|IS)8601(D[NTXZ]|LX)|NLDATM.*|[A-Z]{3}DFDT",
            _SECONDS,
            _YEAR_1960,
        ),
        (
            r"DATE|(DDMMYY|MMDDYY|YYMMDD|MMYY|YYMM|YYQR?)[BCDNPS]?|MONYY|YYMON|(WEEK|WORD)DAT[EX]|(B|E|IS)8601DA|JULIAN"
            r"|NLDATE.*|[A-Z]{3}DF(DD|DE|DN|DWN|MN|MY|WDX|WKX)|MINGUO|NENGO|YEAR|QTRR?|MONTH|MONNAME|WEEK[UVW]|WEEKDAY"
            r"|DOWNAME|DAY|JULDAY",
            1,
            _YEAR_1960,
        ),
        (r"TIME|TIMEAMPM|TOD|HHMM|HOUR|MMSS|(B|E|IS)8601(TM|TX|TZ|LZ)|NLTIM(E|AP)", _SECONDS, None),
    ),
}
"""For each program: a pattern of formats, the units in a day, and the day of zero; None for a duration."""
_PERIODS = {"w": 52, "m": 12, "q": 4, "h": 2}  # in a year of Stata
_PLAIN_SAS = re.compile(
    r"\$?(|[DEFZ]|BEST[DX]?|(COMMA|DOLLAR|EURO)X?|NUMX|PERCENTN?|PVALUE|NEGPAREN|NL(NUM|MNY|PCT)I?|CHAR|UPCASE|HEX|SSN)"
)


def strip_width(form: str) -> str:
    """Return the name of a format of SPSS or SAS, such as `DATE` for `date9.`."""
    return form.upper().rstrip("0123456789.")


def is_user_format(form: str) -> bool:
    """Return whether a format is none of the usual ones of SAS, so that a catalog may define it."""
    name = strip_width(form)
    return not _PLAIN_SAS.fullmatch(name) and not any(re.fullmatch(each[0], name) for each in _FORMATS["SAS"])


def convert_times(numbers: pl.Series, program: str, form: str) -> tuple[Cells, str] | None:
    """Return numbers (n,) as dates or as durations in days, and a note or ""; None if the format shows neither."""
    empty = pl.Series(dtype=pl.String).clear(len(numbers))
    if period := re.match(r"%-?t([wmqh])", form):
        days = _find_first_days(numbers, _PERIODS[period[1]])
        return Cells(empty, None, days), "read each week, month, quarter or half-year as its first day"
    if re.match(r"%-?tb", form):
        return Cells(empty, numbers), "read the dates of a business calendar as numbers"
    name = form if program == "Stata" else strip_width(form)
    for pattern, per_day, origin in _FORMATS[program]:
        if re.fullmatch(pattern, name):
            days = pl.Series(numbers.to_numpy() / per_day, nan_to_null=True)  # polars multiplies by the reciprocal
            if origin is None or (re.match(r"%-?t[cC][Hh]", form) and days.is_between(0, 1).all()):
                return Cells(empty, days), "read durations and times of day as numbers of days"
            return Cells(empty, None, days + origin), ""
    return None


def _find_first_days(periods: pl.Series, per_year: int) -> pl.Series:
    """Convert periods since 1960 to days since 1970. Stata's first week of each year begins on 1 January."""
    whole = pl.lit(periods).floor().clip(-1959 * per_year, 8039 * per_year).cast(pl.Int64)
    year = 1960 + whole // per_year
    within = whole % per_year
    if per_year == _PERIODS["w"]:
        days = pl.date(year, 1, 1).cast(pl.Int64) + 7 * within
    else:
        days = pl.date(year, 1 + within * (12 // per_year), 1).cast(pl.Int64)
    return pl.select(days).to_series().cast(pl.Float64)
