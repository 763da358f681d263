"""Lets several processes, or *ranks*, act as one *replica*: one copy of the model in a run.

That is the case under DDP or FSDP2 within a machine. ranks.py has the interface for acting
together, process_group.py implements it, and shards.py joins the shards of one model.
"""
