"""Starts and restarts the user's scripts, passes their output on, and reports their progress."""
