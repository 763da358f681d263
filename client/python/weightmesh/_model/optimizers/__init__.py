"""Observes the script's optimizers, and adjusts Adam to training on many replicas.

optimizers.py finds them. moments.py and output_moments.py correct Adam's second moments.
masters.py and shadows.py find the copies of the weights that optimizers and moving averages keep.
"""
