cat > recipe.toml <<'END'
workers = 2
task = { name = "digits" }
program = { name = "synchronous_sgd", steps = 20 }
optimizer = { name = "sgd", lr = 0.1 }
END
nonce=$(quorate proof nonce)
worker=$(quorate proof key worker.key)
quorate proof record recipe.toml --key worker.key --nonce "$nonce" --every 4 --out run
quorate proof verify run/proof recipe.toml --nonce "$nonce" --worker "$worker"
