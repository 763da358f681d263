"""Turns nested values, such as a state_dict, into plain data and bytes, and back.

Nothing here knows about models, runs or files. values.py inspects and copies tensors and arrays,
encoding.py and objects.py describe other values, and packing.py makes the bytes.
"""
