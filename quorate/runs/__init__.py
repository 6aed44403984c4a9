"""Runs a recipe, and writes the run folder and its report.

Follow a recipe through the simulator:

1. `cli/runs.py` handles `quorate run first_run`, and `runs/run.py` creates the run's folder.
2. `runs/recipe/recipe.py` reads the recipe, and `core/registry.py` finds each component by its file name.
3. `runs/preparation/` loads the task, refuses what can't work, and runs the self-check. Every engine starts a recipe
   this way.
4. `runs/open_run.py` combines the engine (`runs/engines/simulator.py`) with the *workload* (`runs/workload.py`), which
   says whether the model is replicated, divided or federated.
5. `engines/simulator/simulator.py` runs the program of each worker on a virtual clock.
6. `runs/recorder.py` writes metrics and checkpoints, and `runs/report/page.py` the report.
"""
