"""Optimus-CC for the schedules of torch.distributed.pipelining."""
