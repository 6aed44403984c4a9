# The dependencies that the quickstart does not reach: Pillow, workbooks, networkx, SciPy.
python - <<'END'
import runpy
from pathlib import Path

from quorate.core import bundled

examples = bundled.folder("examples") / "files"
runpy.run_path(str(examples / "pictures.py"))["write"](Path("pictures"), 200, 2, 1)
Path("pictures.toml").write_text((examples / "pictures.toml").read_text().replace("epochs = 10", "epochs = 1"))
END
quorate run pictures.toml --data pictures --out run
quorate place run --cluster home --no-exits
quorate check gossip

python - <<'END'
import xlsxwriter

with xlsxwriter.Workbook("table.xlsx") as workbook:
    sheet = workbook.add_worksheet()
    for number, row in enumerate([("size", "kind"), *((each + 0.5, f"k{each % 2}") for each in range(100))]):
        sheet.write_row(number, 0, row)
END
cat > table.toml <<'END'
workers = 1
task = { name = "table", file = "table.xlsx", target = "kind" }
program = { name = "synchronous_sgd", steps = 5, batch = 8 }
optimizer = { name = "sgd", lr = 0.1 }
END
quorate run table.toml --data . --out table
quorate predict table table.xlsx --out predictions.xlsx
test -s predictions.xlsx
