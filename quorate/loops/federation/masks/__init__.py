"""Secure aggregation for scripts, by the protocol `KeyHolders`.

A worker rounds its change to words on a common scale (`words`), and masks them (`packer`). Up to four workers hold the
keys (`holder`), and remove the masks from a sum for the server (`unmasking`, `sums`). A holder's key lives only in its
process, so a worker needs no disk: after a restart, it can't reveal anything a second time.

The server announces the scale and the holders of each fragment as its `Terms`. New terms drop the changes in transit.
Their progress leaves again only with further steps, so no two sums differ by just one worker's change.
"""
