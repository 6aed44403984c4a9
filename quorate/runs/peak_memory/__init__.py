"""Forecasts the peak memory of a run by simulating it; `quorate.runs.memory` compares that with the machines."""
