"""The claims of papers that `benchmarks.accuracy.papers` measures, with one module for each topic."""
