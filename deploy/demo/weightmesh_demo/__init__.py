"""weightmesh's demo: several daemons and trainers on one machine train a small model by gossip.

A table shows them meanwhile, and a report compares their accuracy with that of exact averaging.
Options can kill or slow down some of them. ../README.md is the manual, and `demo` has the steps
in their order.

Everything runs on the main thread. Each child process is set to die with its parent, and Linux
takes that to mean the thread that has started it.
"""
