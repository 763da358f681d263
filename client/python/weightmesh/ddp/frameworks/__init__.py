"""The hooks for transformers, TRL and Lightning: dealing, resuming, token counts and logs."""
