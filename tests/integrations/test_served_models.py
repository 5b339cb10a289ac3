"""Whatever a folder held before, Transformers loads from it what it loads from the published one.

GRADWIRE_TEST_SEEDS sets the number of pairs of a base model and a published version.
"""

import json
import os
import random
import shutil
import subprocess
import warnings
from pathlib import Path

import gradwire
import pytest
import torch
import transformers
from cli_testing import TOOL, snapshot
from safetensors.torch import load_file, save_file

SEEDS = range(int(os.environ.get("GRADWIRE_TEST_SEEDS", "16")))
SPECIAL = ["<end>", "<turn>", "<pad>"]


@pytest.fixture(autouse=True)
def in_scratch_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def edit_json(path, **fields):
    path.write_text(json.dumps(json.loads(path.read_text()) | fields))


def save_tokenizer(folder, draw):
    """Save one in today's layout or in an older one, and return its size."""
    words = [*SPECIAL, *draw.sample("abcd", 4), "ab"]
    vocabulary, tag = {word: i for i, word in enumerate(words)}, folder.name
    special = {"eos_token": draw.choice(SPECIAL), "pad_token": draw.choice(SPECIAL)}
    tokenizer = transformers.GPT2Tokenizer(
        vocab=vocabulary, merges=[("a", "b")], unk_token="<end>", bos_token="<end>", **special
    )
    added = [f"<{tag}{i}>" for i in range(draw.randrange(3))]
    tokenizer.add_tokens(added)
    template = draw.choice(["none", "file", "files", "config"])
    tokenizer.chat_template = {"file": tag, "files": {"default": tag, tag: "x"}}.get(template)
    tokenizer.save_pretrained(folder)
    if template == "config":
        edit_json(folder / "tokenizer_config.json", chat_template=tag)
    layout = draw.choice(["current", "both", "slow"])
    if layout != "current":
        (folder / "special_tokens_map.json").write_text(json.dumps(special))
        (folder / "added_tokens.json").write_text(
            json.dumps({x: tokenizer.vocab[x] for x in added})
        )
        (folder / "vocab.json").write_text(json.dumps(vocabulary))
        (folder / "merges.txt").write_text("#version: 0.2\na b\n")
    if layout == "slow":
        (folder / "tokenizer.json").unlink()
    return len(tokenizer)


def convert_to_pickles(folder):
    def renamed(text):
        return text.replace("model", "pytorch_model").replace(".safetensors", ".bin")

    for path in list(folder.glob("model*")):
        if path.suffix == ".json":
            (folder / renamed(path.name)).write_text(renamed(path.read_text()))
        else:
            torch.save(load_file(path), folder / renamed(path.name))
        path.unlink()


def save_folder(name, draw):
    folder = Path(name)
    config = transformers.GPT2Config(
        vocab_size=save_tokenizer(folder, draw),
        tie_word_embeddings=draw.random() < 0.6,
        eos_token_id=draw.randrange(3),
        **{"bos_token_id": 0, "n_positions": 8, "n_embd": 16, "n_layer": 1, "n_head": 2},
    )
    torch.manual_seed(draw.randrange(2**32))
    model = transformers.GPT2LMHeadModel(config)
    model.generation_config.max_length = draw.randrange(30, 99)
    model.save_pretrained(folder, max_shard_size=draw.choice(["1GB", "1GB", "9KB", "5KB"]))
    index = folder / "model.safetensors.index.json"
    if config.tie_word_embeddings and draw.random() < 0.5:  # Old releases stored a tied head.
        shard, head = max(folder.glob("*.safetensors")), model.lm_head.weight.detach()
        save_file(load_file(shard) | {"lm_head.weight": head}, "shard", {"format": "pt"})
        os.replace("shard", shard)
        if index.exists():
            shards = json.loads(index.read_text())["weight_map"]
            edit_json(index, weight_map=shards | {"lm_head.weight": shard.name})
    form = draw.choice(["plain", "plain", "pickles", "named"])
    if form == "pickles":
        convert_to_pickles(folder)
    elif form == "named" and not index.exists():
        (folder / "model.safetensors").rename(folder / f"{name}.safetensors")
        fields = {"transformers_weights": f"{name}.safetensors", "limits": [float("inf")]}
        edit_json(folder / "config.json", **fields)
    if draw.random() < 0.3:
        (folder / "generation_config.json").unlink()


def load_model(folder):
    return transformers.AutoModelForCausalLM.from_pretrained(folder)


def bits_of(model):
    return {name: (x.shape, x.numpy().tobytes()) for name, x in model.state_dict().items()}


def loaded(folder):
    model, tokenizer = load_model(folder), transformers.AutoTokenizer.from_pretrained(folder)
    return {
        "weights": bits_of(model),
        "configuration": model.config.to_dict() | {"_name_or_path": ""},
        "generation": model.generation_config.to_dict(),
        "tokenizer": json.loads(tokenizer.backend_tokenizer.to_str()),
        "special tokens": tokenizer.special_tokens_map,
        "chat template": tokenizer.chat_template,
    }


def contents(folder):
    return {name: data for name, (data, *_) in snapshot(Path(folder)).items() if data is not None}


def update(caller, start):
    """Update the caller's own folder; return whether that succeeded, and what it said."""
    if start is None:
        shutil.copytree("base", caller)
    if caller == "command":
        command = [TOOL, "checkout", "-qf", "store", "-o", "command/"]
        command += ["--from", start] if start else []
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        return done.returncode == 0, done.stderr
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            gradwire.WeightSubscriber("store").update_checkpoint(caller, start=start)
        except gradwire.ArgumentError as error:
            return False, str(error)
    return True, " ".join(str(warning.message) for warning in caught)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_served_folder_loads_as_the_published_one(seed):
    draw = random.Random(seed)
    for name in ("base", "trained"):
        save_folder(name, draw)
        if name == "trained" or draw.random() < 0.5:
            subprocess.run([TOOL, "delta", "-q", "--chain", "store", name], check=True)
    Path("base/notes.txt").write_text("the user's own")
    expected, before = loaded("trained"), contents("base")
    for start in (None, "base"):
        for caller in ("command", "python"):
            has_succeeded, said = update(caller, start)
            assert has_succeeded, said
            assert loaded(caller) == expected
            removed = set() if start else before.keys() - contents(caller).keys()
            assert all(name in said or "-of-" in name for name in removed)
            assert Path(caller, "notes.txt").exists()
        assert contents("command") == contents("python")
        for caller in ("command", "python"):
            shutil.rmtree(caller)
    assert contents("base") == before


@pytest.mark.parametrize("seed", SEEDS)
def test_published_tensors_are_loaded_or_leave_the_old_model_whole(seed):
    draw = random.Random(seed)
    save_folder("base", draw)
    model, change = load_model("base"), ["none", "head", "tokens"][seed % 3]
    fits = change == "none" or (change == "head" and not model.config.tie_word_embeddings)
    if change == "tokens":
        model.resize_token_embeddings(model.config.vocab_size + 2, mean_resizing=False)
    if change == "head":
        model.lm_head.weight = torch.nn.Parameter(model.lm_head.weight.detach() * 2)
    for parameter in model.parameters():
        parameter.data = parameter.data + 1
    gradwire.WeightPublisher("store").publish(1, model)
    for caller in ("command", "python"):
        has_succeeded, said = update(caller, None)
        if has_succeeded:
            assert loaded(caller) == loaded("base") | {"weights": bits_of(model)}
        else:
            assert not fits or any(Path("base").glob("*.bin")), said
            assert ".safetensors" in said
            assert contents(caller) == contents("base")
    assert contents("command") == contents("python")
