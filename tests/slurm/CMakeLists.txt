# The launcher under Debian's Slurm, in namespaces.
weightmesh_python_tests(ALL slurm
  NEEDS networks mounts program:slurmctld program:slurmd program:srun program:munged module:numpy module:lightning)
