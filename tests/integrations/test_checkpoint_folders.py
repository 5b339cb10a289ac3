"""Folders of Hugging Face and of torch.distributed.checkpoint come back whole and usable."""

import json

import gradwire
import pytest
import torch
import torch.distributed.checkpoint as dcp
import transformers
from cli_testing import info, open_to_all, restore_folder, run, snapshot

WAYS = ["compress", "delta", "chain"]


def tiny_model(seed):
    torch.manual_seed(seed)
    config = transformers.GPT2Config(
        vocab_size=64, n_positions=8, n_embd=16, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0
    )
    return transformers.GPT2LMHeadModel(config)


def train(folder, seed, resume=None):
    tokens = torch.randint(64, (16, 8), generator=torch.Generator().manual_seed(0))
    arguments = transformers.TrainingArguments(
        str(folder),
        max_steps=4,
        save_steps=1,
        per_device_train_batch_size=2,
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
    )
    data = [{"input_ids": row, "labels": row} for row in tokens]
    trainer = transformers.Trainer(tiny_model(seed), arguments, train_dataset=data)
    trainer.train(resume_from_checkpoint=resume)
    return trainer.model.state_dict()


def test_training_resumes_bit_identically_from_a_restored_checkpoint(tmp_path):
    expected = train(tmp_path, 0)
    old, new = tmp_path / "checkpoint-1", tmp_path / "checkpoint-2"
    open_to_all(old)
    open_to_all(new)
    for way in WAYS:
        back = restore_folder(way, old, new, tmp_path)
        assert snapshot(back) == snapshot(new)
        torch.testing.assert_close(train(tmp_path / way, 1, str(back)), expected, rtol=0, atol=0)
    tensors = info(tmp_path / "compress-packed" / "optimizer.pt.gw")["tensors"]
    assert {t["name"]: t["shape"] for t in tensors}["state.0.exp_avg"] == [64, 16]


def test_a_sharded_model_in_the_layout_of_the_hub_cache_loads_again(tmp_path):
    cache, model = tmp_path / "cache", tiny_model(0)
    old, new = cache / "snapshots" / "old", cache / "snapshots" / "new"
    model.save_pretrained(old)
    model.transformer.wte.weight.data[3] += 1
    model.save_pretrained(new, max_shard_size="8KB")
    assert (new / "model.safetensors.index.json").exists()
    (cache / "blobs").mkdir()
    for i, path in enumerate([*old.iterdir(), *new.iterdir()]):
        path.rename(cache / "blobs" / str(i))
        path.symlink_to(f"../../blobs/{i}")
    open_to_all(cache)
    before = snapshot(cache)
    for way in WAYS:
        back = restore_folder(way, old, new, tmp_path)
        assert snapshot(back) == snapshot(new)
        loaded = transformers.AutoModelForCausalLM.from_pretrained(back)
        torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=0, atol=0)
    assert snapshot(cache) == before


def write_form(folder, form, seed):
    """Add one of the forms in which Transformers finds a model, with weights of its own."""
    model = tiny_model(seed)
    if form == "bin":
        torch.save(model.state_dict(), folder / "pytorch_model.bin")
    elif form == "checkpoint":
        model.save_pretrained(folder / "checkpoint-5")
    else:
        options = {"shards": {"max_shard_size": "8KB"}, "variant": {"variant": "fp16"}}
        model.save_pretrained(scratch := folder.with_name(form), **options.get(form, {}))
        for path in scratch.glob("model*"):
            path.rename(folder / ("own.safetensors" if form == "named" else path.name))
    if form == "named":
        config = json.loads((folder / "config.json").read_text())
        config["transformers_weights"] = "own.safetensors"
        (folder / "config.json").write_text(json.dumps(config))


@pytest.mark.parametrize(
    "forms",
    ["bin checkpoint", "bin variant", "bin shards variant", "shards single", "single named"],
)
def test_subscribers_get_the_weights_that_transformers_loads(tmp_path, forms):
    folder, store = tmp_path / "model", tmp_path / "store"
    tiny_model(0).config.save_pretrained(folder)
    for seed, form in enumerate(forms.split()):
        write_form(folder, form, seed)
    run("delta", "--chain", store, folder, warns="--weights")
    expected = transformers.AutoModelForCausalLM.from_pretrained(folder).state_dict()
    model = tiny_model(99)
    assert gradwire.WeightSubscriber(store).update(model).missing == ()
    torch.testing.assert_close(model.state_dict(), expected, rtol=0, atol=0)


@pytest.mark.parametrize("shard_size", ["8KB", "1GB"])
def test_transformers_reloads_a_checkpoint_that_follows_a_trainer(tmp_path, shard_size):
    model, store, served = tiny_model(0), tmp_path / "store", tmp_path / "served"
    model.save_pretrained(served, max_shard_size=shard_size)
    publisher = gradwire.WeightPublisher(store)
    publisher.publish(0, model)
    (store / "00000000.anchor.gw").unlink()
    for version in (1, 2):
        model.transformer.wte.weight.data[version] += 1
        publisher.publish(version, model)
        if version == 1:
            gradwire.WeightSubscriber(store).update_checkpoint(served)
        else:
            run("checkout", "-f", store, "-o", served)
        loaded = transformers.AutoModelForCausalLM.from_pretrained(served)
        torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=0, atol=0)


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_a_distributed_checkpoint_is_coded_as_tensors_and_needs_its_shards(tmp_path):
    old, new = tmp_path / "old", tmp_path / "new"
    for step, folder in enumerate((old, new)):
        state = {"w": torch.eye(30, 20) + step, "b": torch.ones(9).bfloat16(), "step": step}
        dcp.save(state, checkpoint_id=folder)
    for way in WAYS:
        assert snapshot(restore_folder(way, old, new, tmp_path)) == snapshot(new)
    *tensors, _ = info(tmp_path / "compress-packed" / "__0_0.distcp.gw")["tensors"]
    assert {t["dtype"]: t["shape"] for t in tensors} == {"f32": [30, 20], "bf16": [9]}
    (new / "__0_0.distcp").unlink()
    assert b"'__0_0.distcp' is missing" in run("compress", new, code=3).stderr


def test_transformers_loads_the_interim_index_of_an_interrupted_update(tmp_path):
    model, waiting = tiny_model(0), ".gradwire-switch/shards"
    model.save_pretrained(tmp_path / waiting, max_shard_size="8KB")
    tiny_model(1).save_pretrained(tmp_path, max_shard_size="8KB")
    index = tmp_path / "model.safetensors.index.json"
    index.write_text(index.read_text().replace('"model-0', f'"{waiting}/model-0'))
    loaded = transformers.AutoModelForCausalLM.from_pretrained(tmp_path)
    torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=0, atol=0)
