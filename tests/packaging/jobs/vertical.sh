{ echo customer,age,default; for n in $(seq 1 200); do echo "c$n,$((20 + n % 50)),k$((n % 2))"; done; } > bank.csv
{ echo customer,orders; for n in $(seq 220 -1 21); do echo "c$n,$((n % 2 * 10 + n % 7))"; done; } > shop.csv
cat > recipe.toml <<'END'
workers = 2
task = { name = "vertical_table", key = "customer", label = "default", columns = { bank = ["age"], shop = ["orders"] } }
program = { name = "vertical_split_learning", steps = 20, batch = 16 }
optimizer = { name = "adam", lr = 0.01 }
END
quorate run recipe.toml --workers 2 --data . --out run
test -s run/report.html
