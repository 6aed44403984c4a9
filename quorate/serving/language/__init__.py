"""Language models of runs: texts and answers for other programs, on one machine or divided among several."""
