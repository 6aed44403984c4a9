"""Public tables by which the defaults of the task `table` are judged. Don't tune on them.

They are data sets of R packages, which name their original sources, as collected in Vincent Arel-Bundock's Rdatasets.
"""

from __future__ import annotations

from typing import NamedTuple


class PublicTable(NamedTuple):
    """A data set of an R package.

    Args:
        date: The column with dates.
        dropped: The columns that repeat the date, give the target away, or identify a row.
    """

    package: str
    name: str
    target: str
    date: str = ""
    dropped: tuple[str, ...] = ()


_PARTS_OF_DATE = ("wday", "year", "month", "day_of_year", "day_of_month", "day_of_week")
_WEATHER = ("year", "month", "day", "high_temp", "low_temp", "high_dewpt", "avg_dewpt", "low_dewpt", "precip")
# These four have shaped the inputs for holidays, so they don't count as held out.
SEEN = (
    PublicTable("modeldata", "concrete", "compressive_strength"),
    PublicTable("mosaicData", "SaratogaHouses", "price"),
    PublicTable("modeldata", "Chicago", "ridership", "date"),
    PublicTable("mosaicData", "Births", "births", "date", _PARTS_OF_DATE),
)
HELD_OUT = (
    PublicTable("modeldata", "hotel_rates", "avg_price_per_room", "arrival_date", ("arrival_date_num",)),
    PublicTable("ggplot2", "diamonds", "price"),
    PublicTable("MASS", "Pima.te", "type"),
    PublicTable("ISLR", "OJ", "Purchase"),
    PublicTable("openintro", "email", "spam", "time"),
    PublicTable("modeldata", "credit_data", "Status"),
    PublicTable("modeldata", "mlc_churn", "churn"),
    PublicTable("DAAG", "nassCDS", "dead", dropped=("injSeverity", "caseid", "weight")),
    PublicTable("Ecdat", "Housing", "price"),
    PublicTable("modeldata", "Sacramento", "price"),
    PublicTable("mosaicData", "Weather", "avg_temp", "date", _WEATHER),
    PublicTable("mosaicData", "BirthsSSA", "births", "date", _PARTS_OF_DATE),
)
