"""Codes each step's gradients in about 1.5 bits for each weight, so that their mean arrives on time.

The optimizer, its rate and its schedule stay as they are. So the decoded mean must act like the true one, in two ways.
It must not lag in the few directions in which the loss is sharply curved, since a tuned rate is barely stable there.
And it must not be much noisier than the true one, since Adam would then take shorter steps.

- `matrices` divides each matrix into its main axes, which get many bits, and the bulk, which gets few.
- `rounding` rounds blocks of entries, and adds what a message lacks to the next ones.
- `messages` divides the blocks among their *owners*, and compresses them. An owner averages its blocks, and rounds the
  mean again.
- `buckets` joins these steps for the gradients that leave together. Begin there.

All workers derive the axes from the means that they have received, so the axes are never sent. Nothing here
communicates: a process group, DDP's hook and a federation each carry the messages in their own way.
"""
