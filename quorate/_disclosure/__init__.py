"""Disclosure control: the code that decides how many people are behind what leaves a site with rules.

It is called from `quorate.sites.site.admission` before a run, and from `quorate.sites.site.exit_gate` for each message.
An audit can follow a request through it:

1. `people` counts people, and groups their values. All other parts use it.
2. `planned_recipes` and `requests` judge the recipe before any row is read: its plan, and the language of its terms.
3. `tables` checks the table while it is read, and groups the columns on whose encoding the sites agree.
4. `overlaps` compares the study's people with those of earlier studies.
5. `screening` tests the pooled counts behind exact sums.
6. `answers` has the views through which statistics read rows. `requests.content_rules` lists them, and judges their
   counts.
7. `training` and `measures` do the same for a model that is trained by gradients.

A statistic that gets screened rows is trusted to send only sums of the design's columns and of their products.
"""
