"""`quorate check --gpus`: compares kernels, transports and short trainings on real GPUs with their references."""
