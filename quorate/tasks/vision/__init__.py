"""Turns image files into model inputs: decoding, a common scale for high-bit-depth images, and preprocessing."""
