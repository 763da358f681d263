"""The life of one rank: its start, its steps, its share of the work, and its end.

The hooks report to rank.py. run_lifecycle.py starts and joins runs, training_run.py places the
syncs between the steps, and dealing.py divides the batches among the machines that are present.
"""
