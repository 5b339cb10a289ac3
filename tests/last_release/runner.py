"""Runs seeds on whichever gradwire it imports, and writes their results as JSON.

Many jobs share one set of processes, and each job forms its own default process group.
"""

import json
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

import gradwire
import ranks
from last_release.scenario import PLAIN_SPECS, draw

WORLD = 4
BATCH = 50  # So many seeds run before the processes are replaced.


def run_seeds(rank, world, folder, seeds):
    import torch.distributed as dist

    store = dist.distributed_c10d._get_default_store()
    dist.barrier()
    dist.destroy_process_group()
    results = []
    for scenario in map(draw, seeds):
        own = run_scenario(rank, scenario, Path(folder, str(scenario.seed)), store)
        if scenario.discards and scenario.spec in PLAIN_SPECS and not scenario.may_end_a_trial:
            place = Path(folder, f"{scenario.seed} without discards")
            twin = run_scenario(rank, replace(scenario, discards={}), place, store)
            own["without_discards"] = twin["weights"]
        results.append(own)
    # This group keeps rank 0's store alive until all ranks have read their last keys.
    dist.init_process_group("gloo", None, None, world, rank, dist.PrefixStore("end", store))
    return results


def run_scenario(rank, scenario, folder, store):
    import torch.distributed as dist
    from last_release import scripts
    from last_release.job import TIMEOUT, Job
    from loops import logged_warnings

    result = {"saved": [], "weights": [], "errors": [], "without_discards": []}
    with logged_warnings() as said:
        for resumes, nodes in ((False, scenario.before), (True, scenario.after)):
            own = dist.PrefixStore(f"{folder.name} {resumes}", store)
            if rank >= len(nodes):
                meet(own, "done", rank)
                continue
            dist.init_process_group("gloo", None, TIMEOUT, len(nodes), rank, own)
            job = Job(scenario, resumes, folder, own)
            with job.cleanup:
                try:
                    scripts.run(job)
                    result["weights" if resumes else "saved"] = [job.weights()]
                except (Exception, dist.checkpoint.CheckpointException) as error:
                    result["errors"].append(str(error)[:400])
                    job.cleanup.close()
                meet(own, "done", rank)
            dist.destroy_process_group()
    return result | {"warnings": [f"rank {rank}: {text}" for text in said]}


def meet(store, name, rank):
    store.set(f"{name} {rank}", "")
    store.wait([f"{name} {other}" for other in range(WORLD)])


def main(package, output, first, count):
    assert Path(gradwire.__file__).is_relative_to(package), gradwire.__file__
    ranks.PRELOADED += ["last_release.scripts", "last_release.job", "loops"]
    seeds, results = range(int(first), int(first) + int(count)), []
    for at in range(0, len(seeds), BATCH):
        with tempfile.TemporaryDirectory() as folder:
            found = ranks.run_ranks(run_seeds, WORLD, folder, seeds[at : at + BATCH], limit_s=1800)
        for parts in zip(*ranks.successes(found), strict=True):
            results.append(
                {key: sorted({x for own in parts for x in own[key]}) for key in parts[0]}
            )
    Path(output).write_text(json.dumps(results))


if __name__ == "__main__":
    main(*sys.argv[1:])
