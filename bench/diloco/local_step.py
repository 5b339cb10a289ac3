"""The time of DiLoCo's local step, which hashes the weights twice, over the inner optimizer's."""

import argparse
import statistics
import time

import torch
import torch.distributed as dist
from gradwire.torch import DiLoCo


def seconds(device: torch.device) -> float:
    """CPU time, or for an accelerator the time at which it has finished its work."""
    if device.type == "cpu":
        return time.thread_time()
    torch.accelerator.synchronize(device)
    return time.perf_counter()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tensors", type=int, default=320)
    parser.add_argument("--width", type=int, default=32)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--sync-every", type=int, default=30)
    parser.add_argument("--fused", action="store_true", help="use the fused AdamW")
    parser.add_argument("--clamp", action="store_true", help="write all weights between steps")
    parser.add_argument("--device", type=torch.device, default="cpu")
    args = parser.parse_args()
    torch.set_num_threads(1)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    optimizers = []
    for is_wrapped in (False, True):
        layers = (torch.nn.Linear(args.width, args.width) for _ in range(args.tensors // 2))
        model = torch.nn.Sequential(*layers).to(args.device)
        for parameter in model.parameters():
            parameter.grad = torch.randn_like(parameter)
        inner = torch.optim.AdamW(model.parameters(), fused=args.fused or None)
        optimizers.append(DiLoCo(model, inner, args.sync_every) if is_wrapped else inner)
    times: list[list[float]] = [[], []]
    for step in range(1, (1 + args.rounds) * args.sync_every + 1):
        for optimizer, own in zip(optimizers, times, strict=True):
            began = seconds(args.device)
            optimizer.step()
            if step > args.sync_every and step % args.sync_every:  # The others hold a round.
                own.append(seconds(args.device) - began)
            for parameter in optimizer.param_groups[0]["params"] if args.clamp else ():
                parameter.data.clamp_(-0.01, 0.01)
    plain, ours = map(statistics.fmean, times)
    print(f"AdamW {1e3 * plain:.2f} ms, DiLoCo {1e3 * ours:.2f} ms: {ours / plain:.3f} times")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
