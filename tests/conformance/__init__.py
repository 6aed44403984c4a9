"""Suites that compare Quorate with plain PyTorch, transformers and scikit-learn."""
