"""The driver that times collectives under NVIDIA's NCCL. race.py is its entry point."""
