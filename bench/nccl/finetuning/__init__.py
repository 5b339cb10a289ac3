"""Held-out loss against time for a sharded fine-tuning on a slow link."""
