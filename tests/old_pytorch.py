"""What lets a test file run on the older releases of scripts/test_versions.sh."""

import torch.distributed as dist
import torch.distributed.fsdp
from gradwire.torch._compat import has_version, require_version


def fully_shard(module, **options):
    """Without FSDP2 it raises the error for which ``ranks.successes`` skips a test."""
    require_version("2.9", "fully_shard")
    return torch.distributed.fsdp.fully_shard(module, **options)


def cpu_mesh(shape, names):
    """Return a mesh for ``fully_shard``, or raise the same error."""
    require_version("2.9", "fully_shard")
    return dist.init_device_mesh("cpu", shape, mesh_dim_names=names)


def bucket_cap(megabytes):
    """Return a ``bucket_cap_mb``, from which older releases would exempt DDP's first bucket."""
    if not has_version("2.9"):
        dist._DEFAULT_FIRST_BUCKET_BYTES = int(megabytes * 2**20)
    return megabytes
