from quorate.runs.report.cohort_files import write_cohort_files
from quorate.statistics.results import Cell, Cohort, CohortColumn, CohortRow, Estimate, Study, SurvivalCurve


def test_withheld_values_are_empty_and_names_cannot_inject_formulas(tmp_path):
    row = CohortRow(variable="=a", kind="category", category="+", cells=(Cell(count=6, share=0.5), Cell()))
    cohort = Cohort(columns=(CohortColumn(), CohortColumn(site=0)), rows=(row,), min_cell=5)
    curve = SurvivalCurve(label="@b", times=(2,), survival=(Estimate(value=0.5),), at_risk=(None,))
    write_cohort_files(tmp_path, Study(sites={0: "north"}, target="y", cohort=cohort, survival=(curve,)))
    assert (tmp_path / "cohort.csv").read_text().splitlines() == [
        "variable,kind,category,outcome,site,count,share,mean,std",
        "'=a,category,'+,,,6,0.5,,",
        "'=a,category,'+,,north,,,,",
    ]
    assert (tmp_path / "survival.csv").read_text() == "curve,time,survival,lower,upper,at_risk\n'@b,2.0,0.5,,,\n"
