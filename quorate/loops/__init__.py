"""A user's own training loop on several machines: `quorate.distributed`.

Follow a step of a loop inside `with quorate.distributed(model, optimizer)`:

1. `loops/distributed.py` is the entry point. It reads its arguments, and chooses the transport.
2. `loops/_loop.py` owns the hooks and guards. `Loop._run_step` shows a whole step, which it hands to a
   `Transport` (`loops/_step/transport.py`).
3. In a process group, that is `loops/group/_transport.py`. It gives all workers the same model, and starts one program
   for each optimizer.
4. `programs/synchronous_sgd.py` is the default program. It asks for a gradient, exchanges it, and asks for an update.
5. `loops/group/_program_adapter.py` suspends the program at both requests, because the script does the computing.
   `loops/group/_optimizer_loop.py` resumes it when the script first reads a gradient, and after the update.
6. `loops/group/_gradient_exchange.py` sends the gradient in buckets. `exchange/exchange.py` compresses and averages
   them, over `engines/processes/node.py`.

With `"auto"`, `programs/auto.py` measures the link and runs other programs in turn. For slow links, read
`programs/streaming_sgd.py` and `programs/_local_steps/worker.py`.

A node of several processes is one worker of these two programs: `loops/group/_machines.py` finds the nodes, and
`engines/processes/_machine_node.py` lets the first process of each send for the others.

With `federation=`, the transport is `loops/_federation/worker/transport.py`. There, `programs/_rounds/worker.py` sends
the model's changes to `programs/_rounds/server.py`. `loops/_work/work.py` runs a pass of `split_work`, in which
`loops/_work/passes.py` skips the iterations that the clock (`loops/script/_clock.py`) has saved. At its end, the
processes of a group find each other by `loops/group/_attendance.py`.

Both transports get their rounds from `programs/_local_steps/planner.py`. Workers for which nobody waits are served by
`programs/_local_steps/followers.py` in a process group, and by `programs/_rounds/trails.py` at a server.
Each update leaves through a `Packer`; `loops/_federation/masks/` and
`loops/_federation/audits/` have those that hide it or vouch for it. `loops/_federation/server/run_identity.py` decides
who belongs to a run, and `loops/_federation/session.py` carries packets across breaks.
"""
