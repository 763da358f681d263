"""Lets several processes act as one replica, as under DDP or FSDP2 within a machine."""
