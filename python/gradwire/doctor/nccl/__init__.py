"""The doctor's ``--nccl``, which compares NCCL's collectives with and without the plugin."""
