"""Train the CNN of the long runs under DGC with exact selection, which is what a GPU does.

Each spec has the learning rate that was best with the sampled selection.
"""

from __future__ import annotations

from bench.common.tables import markdown_table
from bench.methods import study
from bench.methods.long import plan
from bench.methods.results import FOLDER, Results
from bench.methods.train import TASKS

TASK = "cnn_long"
RATES = {
    "dense": 0.05,
    "dgc(keep=0.001,warmup=390,defaults=plain,exact=true)": 0.025,
    "dgc(exact=true)": 0.1,
}


def main() -> None:
    study.set_up_process()
    results = Results(FOLDER / "cnn_exact.json")
    jobs = [plan.job(TASK, spec, rate, s) for spec, rate in RATES.items() for s in plan.SEEDS[TASK]]
    study.run_missing(jobs, results)
    rows = []
    for spec, row in results.rows(TASK, TASKS[TASK].steps).items():
        accuracies = ", ".join(f"{run.scores['accuracy']:.2f}" for run in row.runs)
        change = "{:+.2f} ± {:.2f}".format(*row.change("accuracy") or (float("nan"),) * 2)
        rows.append([f"`{spec}`", str(RATES[spec]), accuracies, change])
    print(markdown_table(["Spec", "Rate", "Test accuracy by seed", "Change in accuracy"], rows))


if __name__ == "__main__":
    main()
