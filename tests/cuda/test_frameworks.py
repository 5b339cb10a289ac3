"""The Trainer and Accelerate with FSDP, configured as their manuals say, with and without us."""

import pytest
import torch
import torch.distributed as dist
from cuda_ranks import bits, join, run

ROWS = [{"input_ids": row, "labels": row} for row in torch.arange(256).view(32, 8)]


def small_gpt2():
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    return GPT2LMHeadModel(GPT2Config(vocab_size=256, n_layer=2, n_embd=96, n_positions=8))


def with_the_trainer(version, spec, folder, earlier):
    from gradwire.integrations.transformers import GradwireCallback
    from transformers import Trainer, TrainingArguments

    options = {"max_steps": 4, "save_steps": 2, "per_device_train_batch_size": 2, "bf16": True}
    fsdp = {"fsdp": True, "fsdp_config": {"version": version}}
    arguments = TrainingArguments(folder, disable_tqdm=True, **options, **fsdp)
    trainer = Trainer(small_gpt2(), arguments, train_dataset=ROWS)
    if spec:
        trainer.add_callback(GradwireCallback(trainer, spec))
    trainer.train(earlier and str(earlier / "checkpoint-2"))
    assert trainer.is_fsdp_enabled
    return trainer.model_wrapped


def with_accelerate(version, spec, folder, earlier):
    from accelerate import Accelerator, FullyShardedDataParallelPlugin
    from gradwire.integrations.accelerate import attach

    plugin = FullyShardedDataParallelPlugin(version, auto_wrap_policy="transformer_based_wrap")
    plugin.use_orig_params = version == 1 or None
    accelerator, model = Accelerator(mixed_precision="bf16", fsdp_plugin=plugin), small_gpt2()
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters()))
    if spec:
        attach(accelerator, model, spec)
    if earlier:
        accelerator.load_state(earlier)
    for step in range(2 if earlier else 0, 4):
        text = ROWS[4 * step + dist.get_rank()]["input_ids"][None].cuda()
        accelerator.backward(model(text, labels=text).loss)
        accelerator.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        if step == 1:
            accelerator.save_state(folder)
    assert accelerator.distributed_type == "FSDP"
    return model


def train(rank, world, framework, version, network, folder):
    # The frameworks expect that each host has the local rank 0.
    join(per_host=1, network=network, start="lazy", first_device=0)

    def weights(spec, name, earlier=None):
        model = globals()[framework](version, spec, folder / name, earlier and folder / earlier)
        dist.barrier()
        return bits(model.parameters())

    plain = weights(None, network)
    if network == "gradwire":
        assert (
            weights("lossless(level=0)", "lossless") == plain
        )  # Two terms have one sum in any order.
    if network == "gradwire" and version == 2:
        assert weights("topk", "lossy") == weights("topk", "resumed", "lossy") != plain
    return plain


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("framework", ["with_the_trainer", "with_accelerate"])
@pytest.mark.exhaustive(except_for=["with_the_trainer-2", "with_accelerate-1"])
def test_the_plugin_and_attach_keep_the_weights_and_a_lossy_run_resumes(
    framework, version, tmp_path
):
    plain, coded = (run(train, 2, framework, version, n, tmp_path) for n in ("Socket", "gradwire"))
    assert coded == plain
