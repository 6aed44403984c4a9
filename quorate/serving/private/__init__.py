"""Private prediction with a trained model: simulated, and between the clients of a federation."""
