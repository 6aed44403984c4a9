"""The peak memory of a run, forecast before it starts: `forecast.py` adds it up, and `shortage.py` warns."""
