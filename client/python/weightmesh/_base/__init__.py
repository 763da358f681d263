"""Small modules that all parts of the package may use. They import nothing else of it.

They have the names and versions of runs and models, locks and permissions of files, messages to the
user, and the handling of child processes.
"""
