"""Private prediction: two servers compute a model's class for an input that neither of them can read.

Four roles: the client has the input; the owner has the model, and deals correlated randomness; two servers compute. The
client learns the class, the servers neither input, model nor class, and the owner nothing. This holds for semi-honest
parties, which follow the protocol: one that deviates can falsify a class, and learn more. No two of owner and servers
may collude. Shapes and layers are known to all.

Every value is a fixed-point number in the integers modulo 2^64. Between layers, the servers hold x + m, where the mask
m is uniformly random, and known to the owner only.

- Linear layers: x W = (x + m) W - m W. Each server multiplies by its additive share of W; the owner has dealt shares of
  m W. The result loses its additional fractional bits on each server by itself.
- Comparisons: the owner deals truth tables for each digit of a mask, of which the servers read the entries that x + m
  names. Products of masked bits join the digits.
- ReLU, maximum and argmax: bits that say which candidate is the largest, times the candidates.

No library is used for this: SPU is very large, MPyC is too slow, and CrypTen can't be installed.

Sources: Mohassel and Zhang, "SecureML", IEEE S&P 2017, section 4 (fixed-point numbers, truncation); Mishra et al.,
"Delphi", USENIX Security 2020, section 4 (shares of m W from one who knows W); Ishai et al., "On the power of
correlated randomness in secure computation", TCC 2013, section 3 (one-time truth tables); Patra et al., "ABY2.0",
USENIX Security 2021, section 3 (masked values, products of several bits in one round).
"""
