"""The parts of the task `table`.

`selection` reads the rows and columns that a recipe chooses, `splitting` divides them, and `fitting` decides how
columns become inputs. `samples` builds the data and records. `leaks` and `people` warn of results that are too good.
"""
