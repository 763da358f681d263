"""Keeps track of the script's own checkpoints, and copies them between machines.

script_files.py observes the saves. checkpoint_backup.py keeps a copy on a second machine, and
checkpoint_copy.py gives it to all before a restart. rescue_file.py writes weightmesh-model.pt.
"""
