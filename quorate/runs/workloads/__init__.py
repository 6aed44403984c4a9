"""Workloads, the kinds of model that a run trains: one file per kind, with a `Workload` of the same name."""
