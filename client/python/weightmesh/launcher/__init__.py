"""The `weightmesh` command. `weightmesh run` starts a daemon and trainers, and supervises them.

- A *launch* is one `weightmesh run` on one machine. A *job* consists of the launches on all
  machines that train one model together.
- The *daemon* (weightmeshd) exchanges weights with the other machines.
- A *trainer* is a process that runs the user's script.

../_command.py is the entry point, and launch.py has the steps of one launch. The manual is
client/docs/launcher.md.
"""
