"""One rank of a PyTorch job on NCCL, started by torchrun. Saves its results in the given folder."""

import os
import sys
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

DTYPES = (torch.bfloat16, torch.float16, torch.float32)
COUNTS = (1, 1001, 5_000_001)


def sample(rank, dtype, count):
    return (torch.randn(count, generator=torch.Generator().manual_seed(rank)) / 100).to(dtype)


def operations(values):
    """Return the results of the operations that training uses, between two ranks."""
    total, gathered = values.clone(), values.new_empty(2 * len(values))
    scattered, received = torch.empty_like(values), torch.empty_like(values)
    dist.all_reduce(total)
    dist.all_gather(list(gathered.chunk(2)), values)
    dist.reduce_scatter(scattered, [values, -values])
    peer = 1 - dist.get_rank()
    transfers = [dist.P2POp(dist.isend, values, peer), dist.P2POp(dist.irecv, received, peer)]
    for work in dist.batch_isend_irecv(transfers):
        work.wait()
    return [result.cpu() for result in (total, gathered, scattered, received)]


def expected(rank, dtype, count):
    """A sum of two terms does not depend on their order."""
    terms = [sample(each, dtype, count) for each in range(2)]
    scattered = terms[0] + terms[1] if rank == 0 else -terms[0] + -terms[1]
    return [terms[0] + terms[1], torch.cat(terms), scattered, terms[1 - rank]]


def main(folder):
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    dist.init_process_group("nccl", timeout=timedelta(seconds=120))
    rank = dist.get_rank()
    results = {
        (dtype, count): operations(sample(rank, dtype, count).to(device))
        for dtype in DTYPES
        for count in COUNTS
    }
    torch.save(results, folder / f"rank{rank}.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
