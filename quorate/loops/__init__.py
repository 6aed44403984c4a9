"""A user's own training loop on several machines: `quorate.distributed`.

`docs/design.md` lists the folders, and follows a step through `loops/_step/step.py` and both transports. Further paths:

- In a process group, each optimizer has a program, such as `programs/synchronous_sgd.py`. It asks for a gradient and
  for an update, and `loops/group/_program_adapter.py` suspends it at both requests, because the script does the
  computing. `loops/group/_optimizer_loop.py` resumes it.
- With `"auto"`, `programs/auto.py` measures the link and runs other programs in turn. For slow links, read
  `programs/streaming_sgd.py` and `programs/_local_steps/worker.py`.
- A node of several processes is one worker of these two programs: `loops/_node/machines.py` finds the nodes, and
  `engines/processes/_machine_node.py` lets the first process of each send for the others.
- With `federation=`, `programs/_rounds/worker.py` sends the model's changes to `programs/_rounds/server.py`. Each
  update leaves through a `Packer`; `loops/_federation/masks/` and `loops/_federation/audits/` have those that hide it
  or vouch for it. `loops/_federation/server/run_identity.py` decides who belongs to a run, and
  `loops/_federation/session.py` carries packets across breaks.
- `loops/_work/work.py` begins a pass of `split_work`, in which `loops/_work/passes.py` skips the iterations that the
  clock (`loops/script/_clock.py`) has saved. At its end, the processes of a group find each other by
  `loops/group/_rendezvous.py`.

Both transports get their rounds from `programs/_local_steps/planner.py`. Workers for which nobody waits are served by
`programs/_local_steps/followers.py` in a process group, and by `programs/_rounds/trails.py` at a server.
"""
