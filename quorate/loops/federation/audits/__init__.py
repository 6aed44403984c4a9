"""Spot checks of a script that gives its step as a function.

A worker begins each period with a model of the server, and commits to its optimizer's state before and after it
(`periods`, `packer`). Once the change has arrived, the server draws (`draws`). The worker then encrypts both states to
the auditor, who replays the period (`auditor`). Each commitment must be the last period's, or be a new optimizer's,
so a forged state is as risky as a forged change.
"""
