"""Use a trained model: HTTP endpoints, placement on several machines, text generation and private prediction."""
