"""The guide's flow on real models. It downloads 1.7 GB."""

import filecmp
import os

import gradwire
import pytest
import torch
import transformers
from cli_testing import run
from huggingface_hub import snapshot_download

#: For each model, what the update warns of.
MODELS = {
    "sentence-transformers/all-MiniLM-L6-v2": "",
    "distilbert/distilgpt2": "",
    "google-t5/t5-small": "",
    "google-bert/bert-base-uncased": "the old values stay",
    "openai-community/gpt2": "",
}


def output_of(model):
    tokens = torch.arange(100, 108)[None]
    inputs = {"decoder_input_ids": tokens} if model.config.is_encoder_decoder else {}
    with torch.no_grad():
        return model(tokens, **inputs)[0]


@pytest.mark.exhaustive
@pytest.mark.filterwarnings("ignore:.*the old values stay")
@pytest.mark.parametrize("name", MODELS)
def test_a_served_copy_of_a_hub_model_computes_what_the_trained_one_does(tmp_path, name):
    base = snapshot_download(name, allow_patterns=["*.json", "*.txt", "model.safetensors"])
    kind = getattr(transformers, transformers.AutoConfig.from_pretrained(base).architectures[0])
    model, store = kind.from_pretrained(base), tmp_path / "store"
    before, publisher = output_of(model), gradwire.WeightPublisher(store)
    publisher.publish(0, model)
    (store / "00000000.anchor.gw").unlink()
    for parameter in model.parameters():
        parameter.data = parameter.data.clone()
        parameter.data[::50] *= 1.01
    publisher.publish(1, model)
    first, second = tmp_path / "python", tmp_path / "command"
    gradwire.WeightSubscriber(store).update_checkpoint(first, start=base)
    run("checkout", store, "--from", base, "-o", f"{second}/", warns=MODELS[name])
    assert set(os.listdir(first)) == set(os.listdir(second)) == set(os.listdir(base))
    assert not filecmp.dircmp(first, second).diff_files
    served = kind.from_pretrained(first)
    for parameter in served.parameters():  # Rounding can depend on the alignment in the file.
        parameter.data = parameter.data.clone()
    assert torch.equal(output_of(served), output_of(model))
    assert not torch.equal(output_of(served), before)
