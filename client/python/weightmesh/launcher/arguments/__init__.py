"""Turns the command line and the environment into a checked Request (request.py).

command_line.py defines the options, including those of torchrun and `--ddp`.
"""
