cat > recipe.toml <<'END'
workers = 10
task = { name = "digits" }
program = { name = "federated", rounds = 2, cohort = 5 }
selection = { name = "poisson" }
optimizer = { name = "sgd", lr = 0.1 }
privacy = { clip_norm = 0.3, noise_multiplier = 1.4 }
END
quorate run recipe.toml --out run > printed
grep epsilon printed
