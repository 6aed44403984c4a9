cat > recipe.toml <<'END'
workers = 2
task = { name = "digits" }
program = { name = "synchronous_sgd", steps = 20 }
optimizer = { name = "sgd", lr = 0.1 }
END
quorate run recipe.toml --workers 2 --elastic --host 127.0.0.1 --out run
test -s run/parameters.safetensors
