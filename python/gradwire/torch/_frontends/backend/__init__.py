"""The "gradwire" backend of torch.distributed."""
