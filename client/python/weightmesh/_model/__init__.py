"""Which tensors of a model are mixed, and where they lie."""
