export WANDB_MODE=offline WANDB_ERROR_REPORTING=false WANDB_CACHE_DIR="$PWD/cache"
cat > recipe.toml <<'END'
workers = 2
task = { name = "breast_cancer" }
program = { name = "synchronous_sgd", steps = 20 }
optimizer = { name = "sgd", lr = 0.1 }
diagnosis = { trials = 0.0 }
END
quorate run recipe.toml --out run --track wandb
grep -q test_loss wandb/offline-run-*/*.wandb
grep '"status": "finished"' run/trackers/wandb-*.json
