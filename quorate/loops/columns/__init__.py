"""`quorate.prepare_columns`: the statistics of the parties' tables together, before they have a model.

- `request`: the arguments on which the parties agree; `tables` reads a party's values, and `spellings` compares texts.
- `exact` and `noisy` compute the statistics from sums, without and with `privacy`. Each is a generator that yields this
  party's `terms`, and gets their totals, so that it needs no transport.
- `prepared`: the result, which encodes rows with `encoder`, and exports a model with `onnx_file`.
- `privacy_check` refuses exact statistics in a training with `privacy`.
"""
