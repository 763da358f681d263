"""Adapts a model to the C library: which tensors are synced, and where their memory is.

Start with weights.py, the interface, and module.py, its implementation for PyTorch. To *mix* a
tensor means to average it with other replicas. Buffers and frozen parameters are *unmixed*.
"""
