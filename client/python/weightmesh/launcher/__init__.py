"""The `weightmesh` command. `weightmesh run` starts a daemon and trainers, and supervises them.

main.py is the entry point, and launch.py has the steps of one *launch*: one `weightmesh run` on one
machine. A *job* consists of the launches on all machines. client/docs/launcher.md is the manual.
"""
