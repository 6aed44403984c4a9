cat > recipe.toml <<'END'
workers = 3
task = { name = "digits" }
program = { name = "federated", rounds = 2, cohort = 3 }
optimizer = { name = "sgd", lr = 0.1 }
privacy = { secure_aggregation = "homomorphic" }
comparison = { clients = 0, pooled = false }
END
quorate run recipe.toml --out run
test -s run/report.html
