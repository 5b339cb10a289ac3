"""The messages that gradwire's kernels make of a tensor, on a GPU or on the stand-in."""

import torch
from gradwire import _core


def encode(values: torch.Tensor) -> bytes:
    """Take a flat tensor on a device. This is what it would send in an all-gather of two ranks."""
    stream = torch.cuda.current_stream(values.device)
    exchange = _core.DeviceExchange(
        _core.open_gpu(stream.device_index, stream.cuda_stream),
        _core.DeviceSeries(),
        _core.DeviceOperation.all_gather,
        str(values.dtype).removeprefix("torch."),
        0,  # An all-gather has no input.
        values.data_ptr(),
        len(values),
        0,  # the first party
        2,
        _core.SumRule(),
        0,
    )
    workspace = torch.zeros(exchange.workspace_bytes, dtype=torch.uint8, device=values.device)
    moves = exchange.next(workspace.data_ptr(), stream.cuda_stream)
    assert moves is not None
    slot = workspace[moves[0].send_at :].cpu().numpy().tobytes()
    if int.from_bytes(slot[4:8], "little") != len(values):
        raise ValueError("an exchange would cut this tensor into several messages")
    return bytes(slot[: 8 * int.from_bytes(slot[:4], "little")])
