"""Change LGC's ring mode one step at a time, to find where it loses accuracy on the study's CNN."""

from __future__ import annotations

import argparse
import statistics
from pathlib import Path

from bench.common.reports import write_report
from bench.common.tables import markdown_table
from bench.methods import plan, report, study, train
from bench.methods.results import FOLDER, Results, Row

_LIBRARY = "lgc(keep=0.001,start=200,min_count=128,momentum=optimizer,decoder=nonlinear{})"
RUNS = {
    "dense": "No compression",
    "paper_lgc": "Our reconstruction of the ring mode",
    "paper_lgc:zeros": "The decoder returns zeros",
    "paper_lgc:adam": "Adam trains the autoencoder",
    "paper_lgc:perfect": "The autoencoder makes no error",
    "paper_lgc:perfect+floor": "No error, and at least 128 values per tensor",
    "paper_lgc:topk": "No autoencoder, and each rank's own indices",
    _LIBRARY.format(""): "The library with the paper's network",
    _LIBRARY.format(",mode=server"): "The same in the server mode",
    "lgc": "The library's defaults",
    "lgc(mode=server)": "The same in the server mode",
}
_LEGEND = (
    "Four ranks train the study's CNN. `paper_lgc` is our reconstruction in PyTorch, "
    "whose bytes are calculated. "
    "Change is the mean paired difference from dense, with its standard error. The "
    "coding error is the squared error of the decoded mean over that of sending zeros. Reductions "
    "are those of the second half of the run, and CPU time is that of all ranks."
)
_HEADING = ["Run", "Spec", "Accuracy by seed", "Change", "Coding error", "Reduction", "CPU s"]


def _line(spec: str, row: Row) -> list[str]:
    scores = [run.scores for run in row.runs]
    errors = [score["coding_error"] for score in scores if "coding_error" in score]
    return [
        RUNS[spec],
        f"`{spec}`",
        ", ".join(f"{score['accuracy']:.2f}" if score else "diverged" for score in scores),
        report.change(row, "accuracy", 2),
        f"{statistics.fmean(errors):.2f}" if errors else "",
        f"{row.mean('dense_bytes') / row.mean('steady_bytes'):.0f}",
        f"{row.mean('cpu_s'):.1f}",
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output", type=Path, default=FOLDER, help="resumes the runs found there")
    parser.add_argument("--processes", type=int, default=1, help="runs at a time, one core each")
    args = parser.parse_args()
    study.set_up_process()
    steps, results = train.TASKS["cnn"].steps, Results(args.output / "lgc.json")
    jobs = [train.Job("cnn", spec, seed, steps) for spec in RUNS for seed in plan.SEEDS]
    study.run_missing(jobs, results, args.processes)
    table = markdown_table(_HEADING, [_line(*item) for item in results.rows("cnn", steps).items()])
    print(write_report(args.output / "lgc.md", "LGC step by step", results.about, _LEGEND, table))


if __name__ == "__main__":
    main()
