"""Write a release's checkpoints, with the results of the next steps, into the working directory."""

import copy
import dataclasses
from pathlib import Path

import gradwire.torch
import torch
import torch.distributed.checkpoint as dcp
from compatibility import lightning_run, moves, scenarios
from ranks import run_ranks, successes

from testbed.autoencoder import LINEAR_WIDTHS, Autoencoder

#: By default, tensors as small as those of the scenarios would bypass the network.
CODED = "keep=0.1,dense_below=64,topk_below=0,min_coded=0,warmup=0"
TRAINED_LGC = f"lgc({CODED})"
PROJECTED_LGC = [
    f"lgc({CODED},decoder=nonlinear,project=true,mode={mode})" for mode in ("ring", "server")
]
NETWORKS = {
    TRAINED_LGC: LINEAR_WIDTHS,
    **dict.fromkeys(PROJECTED_LGC, dataclasses.replace(LINEAR_WIDTHS, is_linear=False)),
}
TUNED_DGC = "dgc(keep=0.1,min_count=0,warmup=0,defaults=tuned)"
HOOKS = [
    *("lossless", "auto", "bf16+lossless", "topk(keep=0.1)", "randomk(keep=0.1)", "sign"),
    *("threshold(bound=0.3)", "sidco(keep=0.1)", "dgc(keep=0.1,warmup=8)", "efsign", "onebit"),
    *("qsgd(feedback=true)", "qgz(feedback=true)", "gennorm", "co3", "thc", "lhc(keep=0.1)"),
    *("powersgd(matrix_rank=2)", "acpsgd(matrix_rank=2)", TRAINED_LGC),
    *("topk", "dgc", "sign(dense_below=0)", "efsign(dense_below=0)", "onebit(dense_below=0)"),
    *("probcomp", "sparseloco", "sgc(threshold=0.01,block=64)", "lgreco", "adaptive"),
    f"lgc({CODED},learn=50)",  # still learns after the last step
    *("dgc(keep=0.1,defaults=tuned)", "blockwise(bits=8)", "blockwise(bits=4)"),
]
NODES = [
    *("lossless", "none", "auto", "bf16+lossless", "topk", "topk(keep=0.1)", "dgc"),
    *("dgc(keep=0.1,warmup=8)", "qsgd(feedback=true)", "powersgd(matrix_rank=2)"),
    *("onebit(dense_below=0)", "thc"),
]
DILOCO = ["lossless", "bf16", "sparseloco", "powersgd(matrix_rank=2)"]
FEEDBACK = ["topk(keep=0.1)", "dgc(keep=0.1,defaults=plain)", "powersgd(matrix_rank=2)"]
FSDP_ADAMW = [
    *("dgc", TUNED_DGC),
    *("dgc(keep=0.1,exact=true,defaults=plain)", "powersgd(matrix_rank=2)"),
]
FSDP_SGD = [*FSDP_ADAMW, "dgc(keep=0.1,defaults=plain)", "topk(keep=0.1)"]
RUNS = {  # by the number of ranks and the function of scenarios.py
    2: {
        "hooks": HOOKS,
        "bound": ["topk(keep=0.1)", "dgc(keep=0.1,momentum=optimizer)"],
        "bound_adamw": ["dgc", TUNED_DGC],
        "fsdp": ["lossless", "qsgd", "blockwise(bits=4)"],
        "fsdp_sgd": FSDP_SGD,
        "fsdp_adamw": FSDP_ADAMW,
        "projected": PROJECTED_LGC,
        "warm_starts": list(scenarios.WARM_STARTS.values()),
        "stacks": ["powersgd(matrix_rank=2)", "acpsgd(matrix_rank=2)"],
        "diloco": DILOCO,
        "overlapped_diloco": DILOCO[::2],
    },
    4: {
        "nodes": NODES,
        "shared_nodes": ["lossless", *FEEDBACK, "blockwise(bits=4)"],
        "hsdp": ["lossless", *FEEDBACK, "qsgd", "blockwise(bits=4)"],
        "fsdp_sgd_by_node": FSDP_SGD,
        "fsdp_adamw_by_node": FSDP_ADAMW,
        "sliced": FEEDBACK,
        "gossip": ["choco", "choco+lossless", "choco+powersgd(matrix_rank=2)"],
        "bf16_gossip": ["choco"],
        "pipeline": ["optimus(matrix_rank=2,replica_rank=2)"],
    },
}
LOSSY_OPTIMIZERS = {
    2: {"sharded_optimizer": [*FEEDBACK, "qsgd"]},
    4: {"sharded_optimizer_by_node": FEEDBACK[:1]},
}


def write_checkpoints():
    for world in RUNS:
        successes(run_ranks(write_runs, world))
        successes(run_ranks(write_lossy_optimizers, world))
    successes(run_ranks(write_optimizers, 2))
    successes(run_ranks(write_folders, 2))
    successes(run_ranks(write_without_momentum, 2))
    successes(run_ranks(write_lightning, 2))
    successes(run_ranks(write_distributed, 4))
    for world in (2, 4):
        successes(run_ranks(write_moved, world))


def write_runs(rank, world):
    for name, specs in RUNS[world].items():
        saved = {}
        for spec in specs:
            state, advance = getattr(scenarios, name)(spec, rank)
            if spec in NETWORKS:
                state.set_network(Autoencoder(NETWORKS[spec], seed=3).to_bytes())
            advance(scenarios.BEFORE)
            saved[spec] = copy.deepcopy(state.state_dict()), advance(scenarios.AFTER)
            state.close()
        torch.save(saved, f"{name}-{rank}.pt")


def write_optimizers(rank, world):
    optimizers = []
    for dtype in (torch.float32, torch.bfloat16):
        model = scenarios.Probe().to(dtype)
        optimizer = gradwire.torch.ShardedOptimizer(torch.optim.AdamW, model.parameters(), lr=0.05)
        before = scenarios.optimize(model, optimizer, rank, scenarios.BEFORE)
        saved = copy.deepcopy(
            {"whole": optimizer.state_dict(), "shard": optimizer.sharded_state_dict()}
        )
        after = scenarios.optimize(model, optimizer, rank, scenarios.AFTER)
        optimizers.append({**saved, "before": before, "after": after})
    torch.save(optimizers, f"optimizers-{rank}.pt")


def write_lossy_optimizers(rank, world):
    for name, specs in LOSSY_OPTIMIZERS[world].items():
        saved = {}
        for spec in specs:
            optimizer, advance = getattr(scenarios, name)(spec, rank)
            before = advance(scenarios.BEFORE)
            states = {"whole": optimizer.state_dict(), "shard": optimizer.sharded_state_dict()}
            saved[spec] = copy.deepcopy(states) | {"before": before}
            saved[spec]["after"] = advance(scenarios.AFTER)
            optimizer.close()
        torch.save(saved, f"{name}-{rank}.pt")


def write_distributed(rank, world):
    for name in ("shared_nodes", "hsdp", "fsdp_sgd_by_node"):
        state, advance = getattr(scenarios, name)(moves.SPEC, rank)
        advance(scenarios.BEFORE)
        dcp.save({"hook": state}, checkpoint_id=f"{name}-dcp")
        state.close()


def write_without_momentum(rank, world):
    for name in ("bound_adamw", "fsdp_adamw"):
        state, advance = getattr(scenarios, name)(TUNED_DGC, rank)
        advance(scenarios.BEFORE)
        dcp.save({"hook": state}, checkpoint_id=f"{name}-dcp")
        state.close()


def write_lightning(rank, world):
    """The expected weights come from a second run, which is not interrupted."""
    trainer, _, _ = lightning_run.fit(rank, world, scenarios.BEFORE)
    trainer.save_checkpoint("hook-lightning")
    _, _, weights = lightning_run.fit(rank, world, scenarios.AFTER)
    torch.save(weights, f"lightning-{rank}.pt")
    expected = {}
    for name, spec in lightning_run.WITHOUT_RESIDUALS.items():
        trainer, _, _ = lightning_run.fit_ddp(rank, world, spec, scenarios.BEFORE)
        trainer.save_checkpoint(f"lightning-{name}.ckpt")
        _, _, expected[name] = lightning_run.fit_ddp(rank, world, spec, scenarios.AFTER)
    torch.save(expected, f"lightning-ddp-{rank}.pt")


def write_moved(rank, world):
    torch.save(moves.results(rank, world, Path()), f"moved-to-{world}-{rank}.pt")
    torch.save(moves.fsdp_results(rank, world, Path()), f"fsdp-moved-to-{world}-{rank}.pt")


def write_folders(rank, world):
    """Repeat a run of `hooks` and those of `warm_starts`, and save them as frameworks do."""
    state, advance = scenarios.hooks("topk(keep=0.1)", rank)
    advance(scenarios.BEFORE)
    dcp.save({"hook": state}, checkpoint_id="hook-dcp")
    accelerator, advance = scenarios.accelerated("topk(keep=0.1)", rank)
    advance(scenarios.BEFORE)
    accelerator.save_state("hook-accelerate")
    for name, spec in scenarios.WARM_STARTS.items():
        accelerator, advance = scenarios.accelerated(spec, rank)
        advance(scenarios.BEFORE)
        accelerator.save_state(f"{name}-accelerate")
