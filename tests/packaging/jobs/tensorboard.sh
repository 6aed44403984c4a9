cat > recipe.toml <<'END'
workers = 2
task = { name = "digits" }
program = { name = "synchronous_sgd", steps = 20 }
optimizer = { name = "sgd", lr = 0.1 }
END
quorate run recipe.toml --out run
tensorboard --inspect --logdir run > printed
grep loss printed
