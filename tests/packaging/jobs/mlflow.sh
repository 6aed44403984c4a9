export MLFLOW_DISABLE_TELEMETRY=true MLFLOW_TRACKING_URI=sqlite:///mlflow.db
cat > recipe.toml <<'END'
workers = 2
task = { name = "breast_cancer" }
program = { name = "synchronous_sgd", steps = 20 }
optimizer = { name = "sgd", lr = 0.1 }
diagnosis = { trials = 0.0 }
END
quorate run recipe.toml --out run --track mlflow
python - <<'END'
import json, mlflow

(run,) = mlflow.search_runs(experiment_names=["quorate"], output_format="list")
assert run.info.status == "FINISHED"
assert run.data.metrics["test_loss"] == json.load(open("run/run.json"))["result"]["loss"]
END
