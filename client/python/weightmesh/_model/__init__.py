"""Adapts a model to the C library, which syncs the weights of replicas on many machines.

The library sees only addresses of float32 memory. This package decides which tensors are synced,
provides that memory, and observes what the script and its optimizers do to the model.

Start with weights.py, the interface, and module.py, its implementation for PyTorch. To *mix* a
tensor means to average it with other replicas. Buffers and frozen parameters are *unmixed*.
"""
