"""What the launcher knows about its own machine: addresses, GPUs, Slurm, programs and signals."""
