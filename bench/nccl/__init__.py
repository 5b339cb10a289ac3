"""All-reduce on NVIDIA's own NCCL, with and without the network plugin."""
