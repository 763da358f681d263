"""Runs a torchrun script unchanged, for `weightmesh run --ddp`. It has no public names.

The script sees all ranks of the job, but its gradients are averaged only within each machine. Each
machine is one replica of a `Mesh`, which syncs the weights in the background. So machines have
different weights between syncs, and this package steps in wherever a script could notice that.

- The *agent* takes the place of torchrun's on each machine (`agent`). It starts the ranks, and
  its *hub* merges their requests into one for the daemon.
- The *hooks* are replaced functions of PyTorch in each rank (`hooks`). `boot` installs them
  when the script imports PyTorch, and they report to one `run.rank.Rank`.
- An *average* gives all ranks the same weights. It stalls the training, so it happens only before
  evaluations, saves and the end.
- A *late* machine has started after the training began. An *absent* one has died or left.

client/ARCHITECTURE.md lists the rules that these modules implement.
"""
