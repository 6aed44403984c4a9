"""The transport over a process group of `torch.distributed`, which runs a program for each optimizer."""
