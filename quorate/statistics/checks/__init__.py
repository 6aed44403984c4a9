"""The checks of a study's data, which are the same in a simulation, with `join` and with `attend`.

Each site sends a coarse description of each column that the study uses (`profiles`, `query`). The server compares the
sites in pairs, and words what it finds (`findings`).
"""
