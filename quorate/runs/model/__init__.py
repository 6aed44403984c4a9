"""A run's model: storing it whole, loading it anywhere, predicting from raw inputs, continuing, and exports."""
