"""What a replica needs besides its weights, and how another replica gets it."""
