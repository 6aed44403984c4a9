"""Local steps through a server, among workers that come and go. Nothing here has a socket or reads a clock.

`server.Server` gets messages and the time, and returns messages. `worker.PacedWorker` talks to it through a `Link`.
The loops of a federation connect both by gRPC (`quorate.loops.federation`), and the program `server_rounds`
by a `Node`, so a simulation runs the same code.

The other engines don't fit this job. The relay has fixed ranks. The elastic engine repeats steps, which a user's loop
can't. A recipe's federation keeps one request open at a time, and writes each reply to the disk.
"""
