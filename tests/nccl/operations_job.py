"""One rank, which compares the results of torch.distributed's operations with Gloo's."""

import torch
import torch.distributed as dist

dist.init_process_group("nccl")
rank, size = dist.get_rank(), dist.get_world_size()


def results(group, dtype):
    """The values are so small that no result is rounded."""
    torch.manual_seed(rank)
    own = torch.randint(4, (size, 1001)).to(dtype)
    for op in ["SUM", "PRODUCT", "MIN", "MAX"] + ["AVG"] * dtype.is_floating_point:
        dist.all_reduce(out := own.clone(), getattr(dist.ReduceOp, op), group)
        yield out
    dist.reduce(out := own.clone(), 1, group=group)
    yield out if rank == 1 else own
    dist.broadcast(out := own.clone(), 1, group)
    yield out
    dist.all_gather(list(out := own.clone()), own[0], group)
    yield out
    dist.reduce_scatter_single(out := own[:1].clone(), own, group=group)
    yield out
    dist.all_to_all_single(out := own.clone(), own, group=group)
    yield out
    sending = dist.isend(own, (rank + 1) % size, group)
    dist.recv(out := own.clone(), (rank - 1) % size, group)
    sending.wait()
    yield out


gloo = dist.new_group(backend="gloo")
for name in ["uint8", "int32", "int64", "float16", "bfloat16", "float32", "float64"]:
    found, expected = (list(results(group, getattr(torch, name))) for group in (None, gloo))
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
dist.destroy_process_group()
print("all results are equal")
