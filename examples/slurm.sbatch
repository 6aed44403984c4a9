#!/bin/bash
# sbatch --nodes 4 slurm.sbatch recipe.toml
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --ntasks-per-node=1
first=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
export MASTER_ADDR=${MASTER_ADDR:-$first} MASTER_PORT=$((20000 + SLURM_JOB_ID % 10000))
srun bash -c 'RANK=$SLURM_PROCID LOCAL_RANK=$SLURM_LOCALID WORLD_SIZE=$SLURM_NTASKS \
    exec quorate run "$0" --out "run-$SLURM_JOB_ID" --resume' "$1"
