"""Every figure in the README follows from a committed report.

Each function in STATEMENTS returns the words that the README must contain.
"""

import re

import pytest

from bench.common.reports import read_origin
from bench.nccl.renew import HEADLINES, KEPT_BY_CPU, REPORTS
from testbed import ROOT

README = (ROOT / "README.md").read_text()
RESULTS = ROOT / "bench/results"
#: These numbers are the papers' own claims, or name a set-up.
NOT_MEASURED = [
    *("0.49 of their size", "270 to 600 times", "by 0.18 points", "386,000 gates"),
    *("C++20", "Debian 12", "Apache-2.0", "ZeRO-3", "nodes of 16 cores", "a 2 GHz Xeon"),
    *("at 300 Mbit/s", "At 50 Mbit/s", "on 2 x 1", "| 2 x 8 | 3 x 4 |"),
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
    def gain(job):
        where = {"Job": job, "Link": "1 Gbit/s", "Transport": "gradwire"}
        return span(numbers("nccl/jobs.md", "Speed-up", where))

    return (
        f"on 2 x 1 at 1 Gbit/s gains {gain('DDP')} with DDP, {gain('FSDP2')} with FSDP2 and "
        f"{gain('FSDP2, LoRA')} with LoRA"
    )


def clusters():
    lines = []
    for job, rate in [("DDP, autocast", "3e-4"), ("FSDP2", "2e-5"), ("FSDP2", "3e-4")]:
        cells, where = [job, rate], {"Job": job, "Learning rate": rate}
        for ranks in ("2 x 1", "2 x 8", "3 x 4"):
            is_slow = job == "FSDP2" and ranks != "2 x 1"
            report = "nccl/clusters-slow.md" if is_slow else "nccl/clusters.md"
            (share,) = numbers(report, "Default", where | {"Ranks": ranks})
            cells.append(f"{int(share + 0.5)}%" + (r"\*" if is_slow else ""))
        cells.append(span(numbers("nccl/clusters.md", "Speed-up", where | {"Ranks": "2 x 1"})))
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def starved_clusters():
    cases = ({"Job": "FSDP2", "Ranks": ranks} for ranks in ("2 x 8", "3 x 4"))
    shares = [share for where in cases for share in numbers("nccl/clusters.md", "Default", where)]
    return f"At 300, these ranks were short of cores, and sent {span(shares, '{:.0f}%')}"


def emulated(where):
    """A figure for emulated cores spans the calibrated and the fully charged runs."""
    columns = ("Calibrated", "Charged in full")
    return [speed for column in columns for speed in numbers("nccl/cores.md", column, where)]


def sixteen_cores(job, link):
    return {"Cores": "16", "GPUs": "1", "Gbit/s": link, "Job": job}


def ten_gigabits():
    ddp, fsdp = (sixteen_cores(job, "10") for job in ("DDP in bf16", "FSDP"))
    verdicts = {row["Verdict"] for where in (ddp, fsdp) for row in rows("nccl/cores.md", where)}
    assert verdicts == {"gains"}
    return (
        f"at 10 Gbit/s, gains {span(emulated(ddp))} with DDP and {span(emulated(fsdp))} with FSDP"
    )


def faster_links():
    ddp, fsdp = (span(emulated(sixteen_cores(j, "25")), "{:.2f}") for j in ("DDP in bf16", "FSDP"))
    worst, link = min((min(emulated(row)), row["Gbit/s"]) for row in rows("nccl/cores.md", {}))
    real = [("nccl/rule.md", "Over NCCL"), ("nccl/latency.md", "Speed-up")]
    one_core = min(min(numbers(*column, {"Link": "10 Gbit/s"})) for column in real)
    return (
        f"At 25 Gbit/s, those emulated nodes show no reliable gain: DDP ran at {ddp} of NCCL's "
        f"speed, and FSDP at {fsdp}. The worst case was {worst:.2f} at {link} Gbit/s. One real "
        f"core at 10 Gbit/s fell to {one_core:.2f}"
    )


def small_messages():
    speeds = [
        speed
        for report in RESULTS.glob("nccl/latency*.md")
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
    starved_clusters,
    ten_gigabits,
    faster_links,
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
    ((revision, computer),) = set(map(read_origin, reports))
    assert re.match(r"Intel.* Xeon.* 2\.00GHz", computer), "the README names another CPU"
    assert re.fullmatch("[0-9a-f]{12}", revision)
    for report in reports:
        assert re.search(r"Command: `python -m bench\.nccl\.\w+( --(output|chart) \S+)*`", report)


def test_one_command_renews_every_report_of_the_plugin():
    """The others need another CPU, or do not measure the plugin."""
    others = (*(f"{name}-" for name in KEPT_BY_CPU), "host-cost-")
    published = {path.stem for path in RESULTS.glob("nccl/*.md")}
    assert set(REPORTS) <= published
    assert [name for name in published - set(REPORTS) if not name.startswith(others)] == []
