"""Checkouts over real snapshots, which have files that save_pretrained does not write.

The first run downloads about 500 MB.
"""

import re
import shutil
import subprocess
from pathlib import Path

import gradwire
import pytest
import torch
import transformers
from cli_testing import TOOL, open_to_all, run
from huggingface_hub import hf_hub_download, snapshot_download


@pytest.fixture(autouse=True)
def in_scratch_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield
    shutil.rmtree(tmp_path)  # pytest would keep several copies of each model.


def download(repository):
    """The folder "base" links to the cache's files, as a snapshot does."""
    patterns = ["*.json", "*.txt", "*.model", "model.safetensors"]
    source = snapshot_download(repository, allow_patterns=patterns)
    for name in files_in(source):  # The cache may have further files from other programs.
        if any(Path(name).match(pattern) for pattern in patterns):
            Path("base", name).parent.mkdir(parents=True, exist_ok=True)
            Path("base", name).symlink_to(Path(source, name))


def changed(kind):
    model = kind.from_pretrained("base")
    embedding = model.get_input_embeddings().weight
    embedding.data = embedding.data * 1.01
    return model


def files_in(folder):
    return {str(path.relative_to(folder)) for path in Path(folder).rglob("*") if path.is_file()}


def check_out(model):
    """Write "fresh" from "base", and then update "base". Return the removed and the named files."""
    before = files_in("base")
    command = [TOOL, "checkout", "-q", "store", "--from", "base", "-o", "fresh/"]
    subprocess.run(command, check=True, capture_output=True)
    with pytest.warns(UserWarning, match="keeping|removing") as caught:
        gradwire.WeightSubscriber("store").update_checkpoint("base")
    for folder in ("fresh", "base"):
        served = type(model).from_pretrained(folder).state_dict()
        assert all(torch.equal(served[name], x) for name, x in model.state_dict().items())
    lists = re.findall("keeping (.*), which", "\n".join(str(x.message) for x in caught))
    return before - files_in("base"), set(", ".join(lists).split(", "))


def test_whisper_keeps_its_normalizer_and_its_languages():
    download("openai/whisper-tiny")
    model = changed(transformers.WhisperForConditionalGeneration)
    model.save_pretrained("trained")
    Path("trained/generation_config.json").unlink()
    processor = transformers.WhisperProcessor.from_pretrained("base")
    processor.feature_extractor.padding_value = 0.5
    processor.tokenizer.add_tokens(["<new>"])
    processor.save_pretrained("trained")
    open_to_all("trained")
    run("delta", "--chain", "store", "trained")
    removed, named = check_out(model)
    assert removed == {"added_tokens.json", "special_tokens_map.json"}
    assert named == files_in("base") - files_in("trained")
    assert files_in("fresh") == files_in("base")
    for folder in ("fresh", "base"):
        served = transformers.WhisperProcessor.from_pretrained(folder)
        assert served.tokenizer.normalize("colour") == "color"
        assert served.tokenizer.get_vocab() == processor.tokenizer.get_vocab()
        assert served.feature_extractor.padding_value == 0.5
        assert "<|de|>" in transformers.GenerationConfig.from_pretrained(folder).lang_to_id


def test_t5_keeps_the_vocabulary_that_converters_read():
    download("google-t5/t5-small")
    model = changed(transformers.T5ForConditionalGeneration)
    model.save_pretrained("trained")
    tokenizer = transformers.AutoTokenizer.from_pretrained("base")
    tokenizer.add_tokens(["<new>"])
    tokenizer.save_pretrained("trained")
    open_to_all("trained")
    run("delta", "--chain", "store", "trained")
    assert check_out(model) == (set(), {"spiece.model"})
    assert files_in("fresh") == files_in("base")
    served = transformers.AutoTokenizer.from_pretrained("base")
    assert served.encode("A <new> house") == tokenizer.encode("A <new> house")


def test_the_export_of_minilm_is_named_when_only_tensors_are_published():
    download("sentence-transformers/all-MiniLM-L6-v2")
    export = "onnx/model_quantized.onnx"
    Path("base/onnx").mkdir(exist_ok=True)
    Path("base", export).symlink_to(hf_hub_download("Xenova/all-MiniLM-L6-v2", export))
    model = changed(transformers.BertModel)
    gradwire.WeightPublisher("store").publish(1, model)
    assert check_out(model) == (set(), {export})
    assert files_in("fresh") == files_in("base") - {export}
