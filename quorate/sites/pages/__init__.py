"""Live web pages: the operator's page for a queue of training runs, and a page for each site that attends."""
