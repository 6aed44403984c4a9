cat > recipe.toml <<'END'
workers = 2
task = { name = "digits" }
program = { name = "federated", rounds = 2, cohort = 2 }
optimizer = { name = "sgd", lr = 0.1 }
END
quorate flower init app recipe.toml
set -a; . app/flower.env; set +a
FLWR_HOME=$PWD/home flwr build --app app

# Flower's messages pass through a grid within this process.
cp "$TESTS/engines/flower/grid.py" .
python - <<'END'
from pathlib import Path

from flwr.supercore.task_identity import TaskIdentity
from grid import Grid

from quorate.runs import run
from quorate.runs.flower import apps
from quorate.runs.recipe.recipe import load

TaskIdentity._task_id = TaskIdentity._run_id = TaskIdentity._node_id = 1
recipe = load(Path("app/federation_app/recipe.toml"))
result = apps.serve(Path("run"), recipe, Grid(recipe, Path("homes")), log=print, poll=0.01)
assert result["parameters_sha256"] == run.simulate(recipe, 2, Path("simulated"))["parameters_sha256"]
END
