"""The findings about the plugin as text and as JSON."""

from __future__ import annotations

import json
from dataclasses import asdict

from gradwire.doctor.job import DTYPES
from gradwire.doctor.nccl import bits
from gradwire.doctor.nccl.collectives import dtype_of
from gradwire.doctor.nccl.findings import Findings, Timing
from gradwire.doctor.nccl.plan import message_elements
from gradwire.doctor.nccl.samples import REDUCING_EACH_PASS, WEIGHT_SCALE
from gradwire.doctor.report import table

_LIMITS = {
    "link": "the link. The cores keep up with it.",
    "cores": "the cores. The link is faster than they compress; give each rank more of them.",
    "memory": "memory. Free some, or raise GRADWIRE_NCCL_HISTORY.",
}
#: A row of the table shows the first of these that applies.
_BITS = {
    bits.PLUGIN_WRONG: "WRONG",
    bits.UNDECIDED: "UNDECIDED",
    bits.PLAIN_WRONG: "NCCL WRONG",
    bits.THREADED_WRONG: "NCCL WRONG",
    bits.OTHER_ORDER: "equal*",
}
_OTHER_ORDER = (
    "* These sums equal those on NCCL's sockets, but not those of plain NCCL, whose transport or "
    "plugin may add in another order."
)


def as_json(found: Findings) -> str:
    fields = asdict(found)
    for node in fields["nodes"]:
        del node["samples"], node["failure"], node["is_on_sockets"]
    return json.dumps(fields, indent=2)


def as_text(found: Findings) -> str:
    parts = [_nodes(found), _timings(found), found.faults, _prediction(found), [found.advice]]
    return "\n\n".join("\n".join(lines) for lines in parts if lines)


def _nodes(found: Findings) -> list[str]:
    lines = [f"NCCL with and without gradwire's plugin, on {found.ranks} ranks"]
    if found.is_rehearsal:
        lines.append("All ranks are on one machine, so each GPU has acted as a node.")
    settings = [[f"{k}={v}" for k, v in node.variables.items()] for node in found.nodes]
    common = [each for each in settings[0] if all(each in own for own in settings)]
    lines.append(f"Variables: {' '.join(common) or 'none'}")
    for node, own in zip(found.nodes, settings, strict=True):
        facts = [f"{node.cores} cores", *(f"{k} {v}" for k, v in node.system.items())]
        facts += [each for each in own if each not in common]
        lines += [f"{node.host}: {', '.join(facts)}", *(f"    {m}" for m in node.messages)]
    return lines


def _timings(found: Findings) -> list[str]:
    rows = [["Collective", "Data", "Bytes", "NCCL ms", "Threaded", "Plugin ms", "Speed-up", "Bits"]]
    for t in found.timings:
        size = f"{t.elements * DTYPES[dtype_of(found.job, t.operation)]:,}"
        figures = [f"{1e3 * seconds:.2f}" for seconds in (t.plain_s, t.threaded_s, t.plugin_s)]
        figures.append(f"{t.plain_s / t.plugin_s:.2f}")
        rows.append([t.operation, t.data, size, *figures, _bits(t)])
    if found.is_rehearsal:
        rows = [[*row[:3], row[-1]] for row in rows]
    notes = [_OTHER_ORDER] if any(bits.OTHER_ORDER in t.differences for t in found.timings) else []
    return [*table(rows), *notes] if found.timings else []


def _bits(timing: Timing) -> str:
    return next((word for cause, word in _BITS.items() if cause in timing.differences), "equal")


def _assumptions(found: Findings) -> str:
    job, batches = found.job, "1 micro-batch"
    if job.micro_batches > 1:
        when = "after each" if found.kind in REDUCING_EACH_PASS else "once"
        batches = f"{job.micro_batches} micro-batches, reduced {when}"
    return (
        f"Assumed: Adam at a learning rate of {job.learning_rate:g} on weights of about "
        f"{WEIGHT_SCALE}; {batches}; gradients divided by {found.predicted_ranks} before they are "
        f"summed; {message_elements(job, found.kind):,} parameters in each collective."
    )


def _prediction(found: Findings) -> list[str]:
    job, p = found.job, found.prediction
    if p is None:
        return []
    lines = [
        f"Job: {found.kind}, {job.parameters:,} parameters, {job.dtype}, "
        f"{1e3 * job.compute_s:,.0f} ms of computation.",
        _assumptions(found),
    ]
    if not found.is_rehearsal:
        lines.append(
            f"Predicted step: {1e3 * p.plain_s:,.0f} ms; "
            f"with the plugin {1e3 * p.plugin_s:,.0f} ms; "
            f"with NCCL's socket threads {1e3 * p.threaded_s:,.0f} ms."
        )
    lines.append(f"Predicted bytes: {p.bytes_share:.0%} of NCCL's.")
    need = f"The history needs {p.history_bytes / 1e6:,.0f} MB per node"
    if found.is_rehearsal:
        return [*lines, f"{need}, which the prediction assumes."] if p.history_bytes else lines
    if p.history_bytes:
        lines.append(f"{need}, and may take {p.history_budget / 1e6:,.0f} MB.")
    return [*lines, f"The plugin's limit is {_LIMITS[p.limit]}"]
