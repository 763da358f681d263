"""When a trainer saves and ends. `_checkpoint` has the formats and the storage."""
