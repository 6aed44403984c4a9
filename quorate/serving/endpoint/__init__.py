"""Serves the trained model of a run: as a whole, or divided between device, edge and cloud."""
