"""Whatever a folder held before, Transformers loads from it what it loads from the published one.

The old folder only adds the settings of which the published one has no form.
GRADWIRE_TEST_SEEDS sets the number of pairs of a base model and a published version.
"""

import json
import os
import random
import shutil
import subprocess
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import gradwire
import peft
import pytest
import torch
import transformers
from cli_testing import TOOL, open_to_all, snapshot
from safetensors.torch import load_file, save_file
from transformers.video_processing_utils import BaseVideoProcessor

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
        (folder / "model.safetensors").rename(folder / f"{folder.name}.safetensors")
        fields = {"transformers_weights": f"{folder.name}.safetensors", "limits": [float("inf")]}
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


def expected_over_base():
    """The base supplies a missing template, and defaults for generation that suit the version."""
    old, new = loaded("base"), loaded("trained")
    new["chat template"] = new["chat template"] or (
        old["chat template"] if Path("base/chat_template.jinja").exists() else None
    )
    has_defaults = [Path(name, "generation_config.json").exists() for name in ("base", "trained")]
    is_suitable = old["generation"]["eos_token_id"] == new["generation"]["eos_token_id"]
    if has_defaults == [True, False] and is_suitable:
        new["generation"] = old["generation"]
    return new


@pytest.mark.parametrize("seed", SEEDS)
def test_a_served_folder_loads_as_the_published_one(seed):
    draw = random.Random(seed)
    for name in ("base", "trained"):
        save_folder(name, draw)
        if name == "trained" or draw.random() < 0.5:
            publish(name)
    Path("base/notes.txt").write_text("the user's own")
    expected, before = expected_over_base(), contents("base")
    for start in (None, "base"):
        for caller in ("command", "python"):
            has_succeeded, said = update(caller, start)
            assert has_succeeded, said
            assert loaded(caller) == expected
            removed = set() if start else before.keys() - contents(caller).keys()
            assert all(name in said or "-of-" in name for name in removed)
            kept = contents(caller).keys() - contents("trained").keys()
            assert all(name in said or ".index." in name for name in kept)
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


TINY = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
PROCESSOR = "processor_config.json"
IMAGES = "preprocessor_config.json"
OLD_TEMPLATE = "chat_template.json"
MODALITIES = ["vision", "speech", "multimodal"]
#: A processor nests its parts today. It used to save them apart, and a part can be saved alone.
LAYOUTS = ["nested", "apart", "part"]
#: Transformers does not close the files of a processor's further templates.
templates_stay_open = pytest.mark.filterwarnings("ignore:unclosed file.*jinja:ResourceWarning")


def save_weights(folder: Path, config: Any, draw: random.Random) -> None:
    torch.manual_seed(draw.randrange(2**32))
    model = transformers.AutoModel.from_config(config)
    shard_size = draw.choice(["1GB", "2KB", "1KB"])
    model.save_pretrained(folder, max_shard_size=shard_size)
    if draw.random() < 0.5:
        model.half().save_pretrained("half", variant="fp16", max_shard_size=shard_size)
        for path in Path("half").glob("model*"):
            path.rename(folder / path.name)


def vision_parts(folder: Path, draw: random.Random) -> tuple[Any, Any, Any]:
    """Return the model's configuration, the processor's main part, and the processor."""
    images = transformers.CLIPImageProcessorPil(image_mean=[draw.random()] * 3)
    save_tokenizer(folder, draw)
    tokenizer = transformers.GPT2Tokenizer.from_pretrained(folder)
    tokenizer.save_pretrained(folder)
    config = transformers.ViTConfig(image_size=4, patch_size=2, **TINY)
    return config, images, transformers.CLIPProcessor(images, tokenizer)


def speech_parts(folder: Path, draw: random.Random) -> tuple[Any, Any, Any]:
    sound = transformers.Wav2Vec2FeatureExtractor(sampling_rate=draw.randrange(8000, 48000))
    words = ["<pad>", "<s>", "</s>", "<unk>", "|", *draw.sample("abcdef", 3)]
    Path("letters.json").write_text(json.dumps({word: i for i, word in enumerate(words)}))
    tokenizer = transformers.Wav2Vec2CTCTokenizer("letters.json")
    tokenizer.save_pretrained(folder)
    layers = {"conv_dim": [4], "conv_kernel": [2], "conv_stride": [2]}
    positions = {"num_conv_pos_embeddings": 2, "num_conv_pos_embedding_groups": 2}
    config = transformers.Wav2Vec2Config(**layers, **positions, **TINY)
    return config, sound, transformers.Wav2Vec2Processor(sound, tokenizer)


def multimodal_parts(folder: Path, draw: random.Random) -> tuple[Any, Any, Any]:
    _, images, clip = vision_parts(folder, draw)
    config = transformers.LlavaConfig(
        vision_config=transformers.CLIPVisionConfig(image_size=4, patch_size=2, **TINY),
        text_config=transformers.LlamaConfig(vocab_size=16, **TINY),
        image_token_index=3,
    )
    template = draw.choice([None, f"the template {draw.random()}"])
    processor = transformers.LlavaProcessor(
        images, clip.tokenizer, patch_size=draw.randrange(2, 99), chat_template=template
    )
    return config, images, processor


def save_with_processor(folder: Path, modality: str, layout: str, draw: random.Random) -> None:
    folder.mkdir(parents=True)
    make = {"vision": vision_parts, "speech": speech_parts, "multimodal": multimodal_parts}
    config, part, processor = make[modality](folder, draw)
    save_weights(folder, config, draw)
    if layout != "part":
        processor.save_pretrained(folder)
    if layout != "nested":
        part.save_pretrained(folder)
    if layout != "apart":
        return
    settings = json.loads((folder / PROCESSOR).read_text())
    flat = {key: value for key, value in settings.items() if not isinstance(value, dict)}
    (folder / PROCESSOR).write_text(json.dumps(flat))
    if modality == "multimodal":
        video = {"fps": draw.randrange(1, 99)}
        (folder / "video_preprocessor_config.json").write_text(json.dumps(video))
        (folder / OLD_TEMPLATE).write_text(json.dumps({"chat_template": str(draw.random())}))
        shutil.rmtree(folder / "additional_chat_templates", ignore_errors=True)


def or_missing(load: Callable[[], Any]) -> Any:
    try:
        return load()
    except OSError:
        return "missing"


def loaded_with_processor(folder: Path, modality: str) -> dict[str, Any]:
    is_speech = modality == "speech"
    part = transformers.AutoFeatureExtractor if is_speech else transformers.AutoImageProcessor
    model = transformers.AutoModel.from_pretrained(folder)
    processor = transformers.AutoProcessor.from_pretrained(folder)
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    # If no file names a processor's class, AutoProcessor may return the tokenizer.
    is_whole = isinstance(processor, transformers.ProcessorMixin)
    return {
        "weights": bits_of(model),
        "variant": or_missing(lambda: bits_of(model.from_pretrained(folder, variant="fp16"))),
        "configuration": model.config.to_dict() | {"_name_or_path": ""},
        "part": part.from_pretrained(folder).to_dict(),
        # The classes for videos need torchvision, but their settings can be read without it.
        "video": or_missing(lambda: BaseVideoProcessor.get_video_processor_dict(folder)[0]),
        "processor": (type(processor), is_whole and processor.to_dict()),
        "processor's template": getattr(processor, "chat_template", None),
        "tokenizer": (tokenizer.get_vocab(), tokenizer.special_tokens_map, tokenizer.chat_template),
    }


def completed_by_base(base: Path, trained: Path, modality: str) -> tuple[dict[str, Any], list[str]]:
    """Return what a served folder should load, and the files of the base that a warning names.

    The files that supply what the version has no form of are copied into `trained`. Those that
    Transformers should ignore are not, so the comparison fails if it reads them.
    """
    lacking = contents(base).keys() - contents(trained).keys()
    own = loaded_with_processor(trained, modality)
    supplied = set()
    ignored = {"vocab.json", "merges.txt"}
    if "added_tokens_decoder" in (trained / "tokenizer_config.json").read_text():
        ignored |= {"added_tokens.json", "special_tokens_map.json"}
    if not (own["tokenizer"][2] or own["processor's template"]):
        supplied |= {name for name in lacking if "chat_template" in name}
    if not (trained / IMAGES).exists():
        supplied |= {IMAGES, "video_preprocessor_config.json"}
    if (base / IMAGES).exists():
        supplied.add(PROCESSOR)
    named = lacking & (supplied | ignored)
    if not (trained / PROCESSOR).exists():
        named.discard(OLD_TEMPLATE)
    for name in lacking & supplied:
        (trained / name).parent.mkdir(exist_ok=True)
        shutil.copy(base / name, trained / name)
    # Videos fall back on the base's settings for images, but images use the published ones.
    return loaded_with_processor(trained, modality) | {"part": own["part"]}, sorted(named)


def publish(folder: str) -> None:
    open_to_all(folder)
    subprocess.run([TOOL, "delta", "-q", "--chain", "store", folder], check=True)


def check_updates(load: Callable[[Path], Any], expected: Any, kept: list[str]) -> None:
    """Both callers update "base" and continue from it. They warn of removed files and of `kept`."""
    before = contents("base")
    for start in (None, "base"):
        for caller in ("command", "python"):
            has_succeeded, said = update(caller, start)
            assert has_succeeded, said
            removed = set() if start else before.keys() - contents(caller).keys()
            assert all(name in said or "-of-" in name for name in removed)
            assert ("keeping " + ", ".join(kept) + ", which" in said) == bool(kept), said
            assert kept or "keeping" not in said
            assert kept or removed or not said
        assert load(Path("command")) == expected
        assert contents("command") == contents("python")
        for caller in ("command", "python"):
            shutil.rmtree(caller)
    assert contents("base") == before


@templates_stay_open
@pytest.mark.parametrize("seed", range(max(len(SEEDS), 27)))
def test_a_served_processor_loads_as_the_published_one(seed: int) -> None:
    draw = random.Random(seed)
    modality = MODALITIES[seed % 3]
    old = LAYOUTS[seed // 3 % 3]
    new = LAYOUTS[seed // 9 % 3]
    save_with_processor(Path("base"), modality, old, draw)
    save_with_processor(Path("trained"), modality, new, draw)
    Path("base/README.md").write_text("the model card")
    publish("trained")
    expected, kept = completed_by_base(Path("base"), Path("trained"), modality)
    check_updates(lambda folder: loaded_with_processor(folder, modality), expected, kept)


@templates_stay_open
@pytest.mark.parametrize("seed", SEEDS[: len(SEEDS) // 8])
def test_each_model_of_a_served_pipeline_loads_as_the_published_one(seed: int) -> None:
    draw = random.Random(seed)
    for name in ("base", "trained"):
        for modality in MODALITIES:
            layouts = LAYOUTS if name == "base" else LAYOUTS[:2]
            save_with_processor(Path(name, modality), modality, draw.choice(layouts), draw)
        Path(name, "model_index.json").write_text(json.dumps({"name": name}))
    Path("base/speech/unheard_of.json").write_text("{}")
    publish("trained")

    def load(folder: Path) -> list[dict[str, Any]]:
        return [loaded_with_processor(folder / modality, modality) for modality in MODALITIES]

    expected, kept = [], ["speech/unheard_of.json"]
    for modality in MODALITIES:
        part, names = completed_by_base(Path("base", modality), Path("trained", modality), modality)
        expected.append(part)
        kept += [f"{modality}/{name}" for name in names]
    check_updates(load, expected, sorted(kept))


def save_adapter(name: str, draw: random.Random) -> None:
    torch.manual_seed(draw.randrange(2**32))
    config = peft.LoraConfig(
        task_type="CAUSAL_LM",
        r=draw.randrange(1, 4),
        lora_alpha=draw.randrange(1, 99),
        fan_in_fan_out=True,
        init_lora_weights=False,
    )
    adapted = peft.get_peft_model(load_model(Path("origin").absolute()), config)
    adapted.save_pretrained(name)
    if draw.random() < 0.5:
        transformers.AutoTokenizer.from_pretrained("origin").save_pretrained(name)


def loaded_adapter(folder: Path) -> list[Any]:
    models = [load_model(folder), peft.AutoPeftModelForCausalLM.from_pretrained(folder)]
    return [(bits_of(x), x.peft_config["default"].to_dict(), x.generation_config) for x in models]


@pytest.mark.parametrize("seed", SEEDS[: len(SEEDS) // 4])
def test_a_served_adapter_loads_as_the_published_one(seed: int) -> None:
    draw = random.Random(seed)
    save_folder("origin", draw)
    for name in ("base", "trained"):
        save_adapter(name, draw)
    if seed % 2:  # Release 0.7.0 left such a file beside an adapter.
        transformers.GPT2Config().save_pretrained("base")
    publish("trained")
    expected = loaded_adapter(Path("trained"))
    check_updates(loaded_adapter, expected, [])
    shutil.rmtree("base")
    shutil.copytree("origin", "base")
    for caller in ("command", "python"):
        has_succeeded, said = update(caller, "base")
        assert has_succeeded, said
        assert said == "" or "keeping merges.txt, vocab.json, which" in said
        assert loaded_adapter(Path(caller)) == expected
        assert transformers.AutoTokenizer.from_pretrained(caller).get_vocab().keys() > {"ab"}
        shutil.rmtree(caller)
        # In the base model's own folder, the adapter would be added to weights that may include it.
        assert not update(caller, None)[0]
        assert contents(caller) == contents("base")
