"""How image files become the inputs of a model: decoding, one scale for deep images, and the model's processor."""
