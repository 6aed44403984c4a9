import numpy as np
import polars as pl
import pytest

from tests.tasks.tabular.tables import draw_patients, list_warnings, load

FRAME = draw_patients(200)
SICK, NOISE = pl.col("sick") == "yes", pl.Series(np.random.default_rng(1).random(200))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("leak", "target", "reason"),
    [
        (SICK.cast(pl.Float64) + NOISE, "sick", "it alone tells"),
        (pl.when(SICK).then(pl.lit("morgue")).otherwise("ward"), "sick", "it alone tells"),
        (pl.when(SICK).then(NOISE), "sick", "whether it is missing"),
        (pl.when(SICK & (NOISE > 0.2)).then(NOISE), "sick", "filled in in the rows of one class"),
        (pl.col("mark").log() + NOISE / 100, "mark", "their correlation"),
    ],
)
def test_a_predictor_that_gives_the_outcome_away_is_named(tmp_path, leak, target, reason):
    (warning,) = list_warnings(load(tmp_path, FRAME.with_columns(leak=leak), target=target))
    assert warning.startswith(f"`leak` may give `{target}` away")
    assert reason in warning


@pytest.mark.slow
def test_strong_predictors_of_real_tables_are_no_leaks(tmp_path):
    from sklearn import datasets

    for name in ("breast_cancer", "iris", "wine", "diabetes"):
        x, y = getattr(datasets, f"load_{name}")(return_X_y=True)
        for seed in range(3):
            assert not list_warnings(load(tmp_path, pl.DataFrame(x).with_columns(sick=y), {"seed": seed}))
