"""The doctor's findings as text and as JSON."""

from __future__ import annotations

import json
import math
from dataclasses import asdict

from gradwire.doctor.examination import Findings, Prediction
from gradwire.doctor.job import AUTOCAST
from gradwire.doctor.trials import FP16_HOOK, PLAIN, Contender

_PLUGIN = "gradwire nccl -- torchrun ..."


def label(contender: Contender) -> str:
    names = {PLAIN: "PyTorch alone", FP16_HOOK: "PyTorch's fp16 hook"}
    return names.get(contender.name, contender.arguments)


def as_text(findings: Findings) -> str:
    parts = [_nodes(findings), _link(findings), _predictions(findings), advice(findings)]
    return "\n\n".join("\n".join(lines) for lines in parts)


def as_json(findings: Findings) -> str:
    predictions = [
        {
            "name": p.contender.name,
            "local_group": "auto" if p.contender.sums_nodes_first else None,
            "is_lossy": p.contender.is_lossy,
            "step_s": p.step_s,
            "speed_up": p.speed_up,
            "samples": [{"elements": n, "seconds": s} for n, s in p.trial.samples],
            "relative_error": error if math.isfinite(error := p.trial.relative_error) else None,
            "fault": p.trial.fault,
        }
        for p in findings.predictions
    ]
    verdict = {
        "predictions": predictions,
        "line": _line(findings.best(is_lossy=False)),
        "command": _PLUGIN if _suits_plugin(findings) else None,
        "lossy_line": _line(findings.best(is_lossy=True)),
        "advice": "\n".join(advice(findings)),
    }
    return json.dumps(asdict(findings) | verdict, indent=2)


def advice(findings: Findings) -> list[str]:
    if findings.faults:
        return ["Results were wrong. Please report this with --json:", *findings.faults]
    lossless, lossy = findings.best(is_lossy=False), findings.best(is_lossy=True)
    if lossless is None and lossy is None:
        return ["gradwire will not help this job: no spec makes a step clearly faster."]
    if lossless is None:
        lines = ["gradwire will not help this job without changing its results."]
    elif _suits_plugin(findings):
        lines = [
            "Start the unchanged job with the NCCL plugin, which keeps NCCL's bits:",
            f"    {_PLUGIN}",
            "--nccl ddp times the plugin. If the last bits may change, steps should be "
            f"{lossless.speed_up:.1f} times as fast with this line after DDP:",
            f"    {_line(lossless)}",
        ]
    else:
        lines = [
            f"Steps should be {lossless.speed_up:.1f} times as fast with this line after DDP:",
            f"    {_line(lossless)}",
        ]
    if lossless is not None and findings.job.dtype in AUTOCAST and findings.job.micro_batches == 1:
        lines.append("With gradient accumulation it gains less; --micro-batches predicts that.")
    if lossy is not None:
        lines += [
            f"If results may change, {lossy.speed_up:.1f} times as fast; check the accuracy:",
            f"    {_line(lossy)}",
        ]
    return lines


def _suits_plugin(findings: Findings) -> bool:
    """Tell whether NCCL crosses a link between nodes on which lossless compression pays."""
    crosses_nodes = "nccl" in findings.backend and len(findings.network.nodes) > 1
    return crosses_nodes and findings.best(is_lossy=False) is not None


def _line(prediction: Prediction | None) -> str | None:
    if prediction is None:
        return None
    return f"gradwire.torch.attach(model, {prediction.contender.arguments})"


def _nodes(findings: Findings) -> list[str]:
    rows = [["Node", "Ranks", "Device", "Cores", "Spare per rank", "Address"]]
    for node in findings.network.nodes:
        address = f"{node.address} ({node.interface}, {node.interface_reason})"
        counts = map(str, (node.cores, node.coding_threads))
        rows.append([node.host, str(len(node.ranks)), node.device, *counts, address])
    return table(rows)


def _link(findings: Findings) -> list[str]:
    network = findings.network
    place = "inside the node" if len(network.nodes) == 1 else "between nodes"
    several = f" over {network.connections} connections" if network.connections > 1 else ""
    lines = [
        f"Link {place}: {_megabits(network.bytes_per_s)}{several}, "
        f"round trip {1e3 * network.round_trip_s:.1f} ms.",
        f"Your backend, {findings.backend}, all-reduces {_megabits(findings.backend_bytes_per_s)}.",
    ]
    for limit in findings.tcp_limits:
        lines += [f"{limit['limit']} On every node:", f"    {limit['remedy']}"]
    return lines if findings.tcp_limits else [*lines, "No TCP setting limits this link."]


def _predictions(findings: Findings) -> list[str]:
    rows = [["Predicted", "Step", "Speed-up", "Gradients"]]
    for p in findings.predictions:
        verdict = "WRONG" if p.trial.fault else "lossy" if p.contender.is_lossy else "correct"
        rows.append([label(p.contender), f"{1e3 * p.step_s:,.0f} ms", f"{p.speed_up:.2f}", verdict])
    return table(rows)


def _megabits(bytes_per_s: float) -> str:
    return f"{8e-6 * bytes_per_s:,.0f} Mbit/s"


def table(rows: list[list[str]]) -> list[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
