"""A user's own training loop on several machines: `quorate.distributed`.

`docs/design.md` lists the folders, and follows a step through `loops/step/step.py` and both transports. Further paths:

- In a process group, each optimizer has a program, such as `programs/synchronous_sgd.py`. It asks for a gradient and
  for an update, and `loops/group/program_adapter.py` suspends it at both requests, because the script does the
  computing. `loops/group/optimizer_loop.py` resumes it.
- With `"auto"`, `programs/auto.py` measures the link and runs other programs in turn. For slow links, read
  `programs/streaming_sgd.py` and `programs/local_steps/worker.py`.
- A node of several processes is one worker of these two programs: `loops/node/machines.py` finds the nodes, and
  `engines/processes/machine_node.py` lets the first process of each send for the others.
- With `federation=`, `programs/rounds/worker.py` sends the model's changes to `programs/rounds/server.py`. Each
  update leaves through a `Packer`; `loops/federation/masks/` and `loops/federation/audits/` have those that hide it
  or vouch for it. `loops/federation/server/run_identity.py` decides who belongs to a run, and
  `loops/federation/session.py` carries packets across breaks.
- `loops/work/work.py` begins a pass of `split_work`, in which `loops/work/passes.py` skips the iterations that the
  clock (`loops/script/clock.py`) has saved. At its end, the processes of a group find each other by
  `loops/group/rendezvous.py`.

Both transports get their rounds from `programs/local_steps/planner.py`. Workers for which nobody waits are served by
`programs/local_steps/followers.py` in a process group, and by `programs/rounds/trails.py` at a server.
"""
