"""Launchers for NVIDIA's NCCL and for the plugin, on a machine without a GPU."""
