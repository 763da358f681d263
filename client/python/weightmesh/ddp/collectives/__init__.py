"""Carries the script's collectives, and our own, between the ranks of all machines.

agent_client.py is a rank's connection, collectives.py has the operations, and matching.py detects
ranks whose calls do not belong together.
"""
