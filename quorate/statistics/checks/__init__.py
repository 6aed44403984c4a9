"""The checks of a study's data, which are the same in a simulation, with `join` and with `attend`.

Each site makes a coarse description of each column that the study uses (`profiles`). If sites send these (`query`), the
server compares them in pairs (`verdicts`). If they keep their results, each site compares itself with the sums of all
(`typical_site`), and sends only its verdicts. The server collects what was found (`findings`), and stops the study if
that is a fault (`faults`).
"""
