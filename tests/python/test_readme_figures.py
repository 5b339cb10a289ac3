"""Every figure in the README follows from a committed report.

Each function in STATEMENTS returns the words that the README must contain.
"""

import re

import pytest

from bench.common.reports import read_origin
from bench.nccl.renew import HEADLINES
from testbed import ROOT

README = (ROOT / "README.md").read_text()
RESULTS = ROOT / "bench/results"
#: These numbers are the papers' own claims, or name a set-up.
NOT_MEASURED = [
    *("0.49 of their size", "270 to 600 times", "by 0.18 points", "386,000 gates"),
    *("C++20", "Debian 12", "Apache-2.0", "two nodes at 1 Gbit/s", "nodes of 16 cores"),
    *("learning rate 2e-5 | 3e-4", "ZeRO-3"),
]


def rows(path, where):
    """Return the rows with these cells, from the first table that has any."""
    for table in re.findall(r"(?m)(?:^\|.*\n)+", (RESULTS / path).read_text()):
        heading, _, *body = (line.strip("|").split("|") for line in table.splitlines())
        every = ({k.strip(): v.strip() for k, v in zip(heading, row, strict=True)} for row in body)
        if found := [row for row in every if where.items() <= row.items()]:
            return found
    raise AssertionError(f"{path} has no row with {where}")


def numbers(path, column, where):
    cells = (row[column].split()[0] for row in rows(path, where))
    return [float(cell.rstrip("%").replace(",", "")) for cell in cells]


def span(values, form="{:.1f}"):
    return " to ".join(dict.fromkeys(form.format(end(values)) for end in (min, max)))


def jobs():
    lines = []
    for row in rows("nccl/jobs.md", {"Link": "1 Gbit/s", "Transport": "gradwire", "Equal": "yes"}):
        share, speed_up = float(row["Of NCCL's"]), float(row["Speed-up"])
        lines.append(f"| {row['Job']} | {share:.0%} | {speed_up:.1f} |")
    return "\n".join(lines)


def clusters():
    def share(job, ranks, rate):
        report = "clusters-slow" if job == "FSDP2" and ranks != "2 x 1" else "clusters"
        where = {"Job": job, "Ranks": ranks, "Learning rate": rate}
        return f"{int(numbers(f'nccl/{report}.md', 'Default', where)[0] + 0.5)}%"

    columns = [("DDP, autocast", "3e-4"), ("FSDP2", "2e-5"), ("FSDP2", "3e-4")]
    return "\n".join(
        f"| {ranks} | {' | '.join(share(job, ranks, rate) for job, rate in columns)} |"
        for ranks in ("2 x 1", "2 x 8", "3 x 4")
    )


def fast_links():
    def gain(job, link):
        where = {"Cores": "16", "Gbit/s": link, "Job": job}
        return span(numbers("nccl/cores.md", "Speed-up", where))

    return (
        f"the speed-up at 10 Gbit/s is {gain('DDP in bf16', '10')} for DDP and "
        f"{gain('FSDP', '10')} for FSDP. At 25 Gbit/s, it is {gain('DDP in bf16', '25')} and "
        f"{gain('FSDP', '25')}"
    )


def too_few_cores():
    worst = min(rows("nccl/cores.md", {}), key=lambda row: float(row["Speed-up"]))
    one_core = min(numbers("nccl/rule.md", "Over NCCL", {"Link": "10 Gbit/s"}))
    return (
        f"the plugin ran at {one_core:.2f} of NCCL's speed with one core at 10 Gbit/s, and at "
        f"{worst['Speed-up']} with {worst['Cores']} emulated cores at {worst['Gbit/s']} Gbit/s. "
        f"A Xeon fell to {min(numbers('nccl/rule-xeon.md', 'Over NCCL', {})):.2f}"
    )


def small_messages():
    speeds = [
        speed
        for report in ("nccl/latency.md", "nccl/latency-xeon.md")
        for kib in ("4", "16", "64")
        for speed in numbers(report, "Speed-up", {"KiB": kib, "Transport": "gradwire"})
    ]
    return f"of up to 64 KiB ran at {span(speeds, '{:.2f}')} of NCCL's speed"


def codec():
    *sizes, mean = numbers("codec/paper.md", "hybrid tables", {})
    (ndzip,) = numbers("codec/paper.md", "ndzip", {"gradient": "mean"})
    return f"In f32, {mean:.2f} on average (ndzip: {ndzip:.2f}) and {min(sizes):.2f} at best"


def dgc():
    def reduction(model, options):
        (row,) = rows(f"methods/{model}_long.md", {"Spec": f"`dgc(keep=0.001,{options})`"})
        return row["Fewer bytes after the warm-up"]

    cnn = reduction("cnn", "warmup=390")
    lstm = reduction("lstm", "warmup=400,clip=1,dense_vectors=false")
    return f"at {cnn} times on a CNN and {lstm} times on a small LSTM"


def lgc():
    (close,) = numbers("methods/lgc.md", "Change", {"Run": "The library with the paper's network"})
    (ours,) = numbers("methods/lgc.md", "Change", {"Spec": "`lgc`"})
    return f"our reconstruction loses {-close:.2f} points, and our variant {-ours:.1f}"


def gennorm():
    fitted, normal = (
        span(numbers("codec/gennorm.md", model, {"grid": "floats 1+5+2 largest"}), "{:.1f}%")
        for model in ("GenNorm", "normal")
    )
    return f"{fitted} above the entropy, against {normal}"


def ans():
    where = {"Core": "Encoder", "Lanes": "8"}
    (gates,) = numbers(ROOT / "docs/papers/ans.md", "Gate equivalents", where)
    return f"{round(gates, -3):,.0f} gate equivalents"


STATEMENTS = [
    jobs,
    clusters,
    fast_links,
    too_few_cores,
    small_messages,
    codec,
    dgc,
    lgc,
    gennorm,
    ans,
]


@pytest.mark.parametrize("statement", STATEMENTS)
def test_the_readme_states_what_the_report_has(statement):
    if statement() not in README:
        pytest.fail(f"the README should say: {statement()}")


def test_the_readme_has_no_other_figure():
    text = re.sub(r"(?s)```.*?```|`[^`]*`|\]\([^)]*\)", "", README)
    for known in [*(statement() for statement in STATEMENTS), *NOT_MEASURED]:
        text = text.replace(known, "")
    assert re.findall(r".{0,30}\b\d.{0,30}", text) == []


def test_the_plugins_reports_are_from_one_machine_and_commit_with_default_settings():
    reports = [(RESULTS / f"nccl/{name}.md").read_text() for name in HEADLINES]
    ((revision, _),) = set(map(read_origin, reports))
    assert re.fullmatch("[0-9a-f]{12}", revision)
    for report in reports:
        assert re.search(r"Command: `python -m bench\.nccl\.\w+( --(output|chart) \S+)*`", report)
