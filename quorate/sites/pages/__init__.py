"""Live pages in a browser: the operator's, of a queue of trainings, and one for each site that attends."""
