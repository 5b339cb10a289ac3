"""Quantized reductions in plain tensor operations, which stay on the device and its backend."""

from gradwire.torch._blockwise.reduction import Blockwise, Sent

__all__ = ["Blockwise", "Sent"]
