"""Local steps, then an average: the rules, and the worker that runs them over a process group or through a server.

A rule says what a worker sends, and how it merges the result: `merges` for `local_sgd` and `diloco`, and
`change_buckets` for `streaming_sgd`. An `Averager` carries the messages: `all_reduce` and `stream_averager` between
the workers, and `quorate.programs.rounds` through a server. `worker.LocalSteps` decides when a round is merged, and
`quorate.programs.scaling` how far the learning rate rises. `settings` describes the rounds, and `planner` chooses
them.
"""
