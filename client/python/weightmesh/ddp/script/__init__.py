"""What a rank finds out about its script: its models, optimizers, steps and training loop.

guards.py refuses the scripts that would give wrong results.
"""
