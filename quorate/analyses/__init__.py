"""Studies that consist of many runs: experiments, advice, the attack matrix and the privacy audit."""
