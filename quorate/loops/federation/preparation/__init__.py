"""The sums of `quorate.prepare_columns` through a federation's server, which has no model yet.

Each of these sums needs all parties, so pairwise masks do, and no key holders. The parties exchange new keys, and then
send one part for each stage (`messages`). If a party leaves, all begin again, but don't pay again (`payer`). Categories
travel encrypted with a key of the parties, in a table that can be added up (`category_table`). The server reads each
one's count but not its name, and returns only the frequent ones. It stores the result before any party gets it.
"""
