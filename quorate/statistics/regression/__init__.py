"""Linear, logistic, Poisson and Cox regression by Newton's method on the sums of all sites.

`design` turns columns into terms. Sites compute `site_sums` with the formulas of `likelihoods`. The server runs `fit`,
which poses a `problem` for each of the `models` and solves it by `newton`. `summary` makes a result of it, and
`validation` evaluates its predictions.

Source:
    Wu, Jiang, Kim and Ohno-Machado, "Grid binary logistic regression (GLORE): building shared models without sharing
    data", JAMIA 19(5), 2012.
"""
