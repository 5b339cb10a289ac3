"""The plugin against tuned NCCL on nodes with many cores."""
