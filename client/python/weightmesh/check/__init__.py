"""`weightmesh check`: tries this machine's GPUs, NCCL and network paths, and prints one report.

A broken driver may crash or hang whatever touches it. So the process that the user has started
(`command.py`) touches nothing itself. It runs each group of checks in a worker process
(`worker.py`), and ends those that outlast the deadline (`scheduler.py`).
"""
