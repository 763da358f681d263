"""Starts and supervises this machine's daemon, and talks to it. Start with node.py."""
