"""The part of disclosure control that needs a site's rules and a recipe.

It is called from `quorate.sites.site.admission` before a run, and from its own `exit_gate` for each message.
An audit can follow a request through it, and through the folders of the same name in `tasks` and `statistics`:

1. `requests` judges the recipe before any row is read; `quorate.runs.recipe.plans` keeps it within its plan.
2. In `tasks`, `tables` checks the table while it is read. `quorate.tasks.people` counts people for all other parts.
3. `overlaps` compares the study's people with those of earlier studies.
4. In `statistics`, `screening` tests the pooled counts behind exact sums, and `answers` has the views through which
   statistics read rows. `requests.content_rules` lists them, and judges their counts.
5. `training` does the same for a model that is trained by gradients.

A statistic that gets screened rows is trusted to send only sums of the design's columns and of their products.
"""
