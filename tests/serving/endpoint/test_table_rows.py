"""A served model of a table takes rows by column name."""

import json
import urllib.error
import urllib.request

import pytest

import quorate
from quorate.runs import final_model
from quorate.serving.endpoint import roles
from quorate.serving.endpoint.http_endpoint import Endpoint, listening
from quorate.serving.tiers.batching import BatchSettings

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    folder = tmp_path_factory.mktemp("served")
    rows = [f"{['average', 'None'][row % 2]},{20 + row},{'old' if row > 30 else 'young'}" for row in range(60)]
    (folder / "t.csv").write_text("\n".join(["ward,age,y", *rows]))
    recipe = {
        "workers": 1,
        "task": {"name": "table", "file": "t.csv", "target": "y"},
        "program": {"name": "synchronous_sgd", "steps": 30, "batch": 32},
        "optimizer": {"name": "adam", "lr": 0.05},
    }
    run = quorate.run(recipe, data=folder, out=folder / "run").folder
    with (
        roles.serve_whole_model(run, None, None, BatchSettings()) as running,
        listening("127.0.0.1:0", Endpoint(running.service, running.health, running.metrics)) as url,
    ):
        yield run, url


def post(url, content):
    try:
        with urllib.request.urlopen(f"{url}/predict", json.dumps(content).encode()) as response:
            return json.load(response)
    except urllib.error.HTTPError as error:
        with error:
            return json.load(error) | {"status": error.code}


def test_rows_get_the_outputs_of_the_same_rows_in_a_file(served, tmp_path):
    run, url = served
    (tmp_path / "new.csv").write_text("age,ward\n21.625,None\n,None\n78,average\n")
    final = final_model.load_for_inputs(run)
    x = final.task.read_rows(tmp_path / "new.csv").x
    rows = [{"ward": "None", "age": 21.625}, {"ward": "None", "age": None}, {"age": 78, "ward": "average"}]
    answer = post(url, {"rows": rows})
    assert answer["output"] == final_model.outputs(final, x).tolist() == post(url, {"x": x.tolist()})["output"]
    assert answer["label"][::2] == ["young", "old"]
    assert answer["notes"] == ["`age`: the training median replaces missing values in 1 of 3 rows"]


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        ({"x": [[1, 0, 0, 61]]}, "`x` holds 61, but takes encoded columns"),
        ({"rows": [{"age": 61}]}, "no column `ward`"),
        ({"rows": [{"age": "old", "ward": "a"}]}, "`rows`: row 1 has `old` as `age`"),
        ({"rows": [{"age": 1, "ward": "a"}, {"age": 2}]}, "only one of the rows 1 and 2 has `ward`"),
        ({"rows": [{"age": [1], "ward": "a"}]}, "`age` must be a text in all rows"),
        ({"rows": [{"age": 10**400, "ward": "a"}]}, "`rows` can't be read"),
        ({"rows": [[61, "a"]]}, "a list of at least one object"),
    ],
)
def test_what_does_not_fit_the_columns_is_refused(served, content, problem):
    answer = post(served[1], content)
    assert answer["status"] == 400
    assert problem in answer["error"]
