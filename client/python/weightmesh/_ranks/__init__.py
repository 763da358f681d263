"""Several processes as one replica."""
