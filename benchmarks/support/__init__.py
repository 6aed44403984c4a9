"""Code that benchmarks of several topics share."""
