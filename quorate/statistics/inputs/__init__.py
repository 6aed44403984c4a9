"""What a statistic is computed from: its terms, models, merged categories and predictions."""
