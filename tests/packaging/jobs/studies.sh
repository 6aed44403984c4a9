# A formula on a labelled Stata file.
python - <<'END'
import numpy as np, polars as pl, pyreadstat, quorate

dose, arm, noise = np.random.default_rng(0).random((3, 200))
rows = pl.DataFrame({"dose": dose, "arm": arm.round(), "y": 2 * np.log(dose) + noise / 10})
pyreadstat.write_dta(rows, "rows.dta", variable_value_labels={"arm": {0: "control", 1: "drug"}})
task = {"name": "table", "file": "rows.dta", "formula": "y ~ log(dose) * arm"}
quorate.run({"workers": 1, "task": task, "program": {"name": "regression"}}, data=".", out="run")
terms = quorate.load("run").study.regression.coefficients
assert abs(terms[1].estimate - 2) < 0.05 and terms[3].term == "log(dose):arm[drug]", terms
END
