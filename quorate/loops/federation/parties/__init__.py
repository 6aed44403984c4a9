"""The parties of `quorate.loops.parties` in a federation.

A party sends a `Term`, and waits for its `Total`. The server only adds terms up, with or without masks (`adder`), once
all parties that it expects have sent theirs (`meetings`). None of that is stored: a lost term costs one step.
A step's gradients are several terms, so that a link carries them and their totals in both directions at once.

While the parties share gradients, their models are equal, but the server has none of their steps. So they also send
their changes now and then, as in any other run. These rounds give the server its model, bring newcomers up to date, and
remove what different processors or optimizer states have let drift apart. The server holds the next total until such a
round has ended, so all parties merge it before the same update.

The parties that get each total are the *roll*. They have the same units for their terms, since they have seen the same
totals. Whenever one joins or has missed a total, the roll is called anew, and all begin their units again.

Workers with the same data use these sums to divide one machine's steps. A roll gives each its seat, and so its share of
the micro-batches. Their gradients are `coded`, and the server judges whether that pays (`division`).

For a validation (`validator`), the parties pause, and all get one model. The server decides the result once, and
records it with that model (`pooling`). A party that is behind skips its steps until it has reached the others.
"""
