"""Other systems that benchmarks compare with. They are started by path, with the Python of their own environment."""
