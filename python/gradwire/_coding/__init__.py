"""Compressing tensors in memory: single calls, contexts, lossy methods and their options."""
