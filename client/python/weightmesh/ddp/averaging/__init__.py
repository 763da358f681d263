"""Gives all ranks the same weights wherever the script could notice a difference.

averaging.py decides which accesses need an average, voter.py lets the ranks agree on one, and
equalizer.py takes it. weight_watch.py tells the script's own edits from training. replica.py is
the Mesh that syncs in the background.
"""
