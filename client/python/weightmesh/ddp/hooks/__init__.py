"""The replaced functions of PyTorch, which report to the rank. install.py installs them all."""
