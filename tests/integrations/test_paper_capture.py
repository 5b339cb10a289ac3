"""The capture for the hybrid Huffman experiment, on generated folders and tiny models."""

import copy
import json

import numpy as np
import pytest
import torch
import transformers
from PIL import Image
from safetensors.torch import load_file
from torch import nn

from bench.codec import capture, paper, paper_tasks
from bench.training.suites import MODELS
from testbed.models import Batch

WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "bad", "good"]


@pytest.fixture(autouse=True)
def tiny(monkeypatch, tmp_path):
    """Replace the pretrained models by random ones, and take four steps of four examples."""
    resnet = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[16], depths=[1])
    bert = transformers.BertConfig(
        vocab_size=len(WORDS),
        hidden_size=8,
        num_hidden_layers=1,
        num_attention_heads=2,
        intermediate_size=8,
    )
    for name, config in {"resnet-50": resnet, "bert-base-uncased": bert}.items():
        transformers.AutoModel.from_config(config).save_pretrained(tmp_path / name)
        monkeypatch.setitem(MODELS, name, (tmp_path / name, MODELS[name][1]))
    (tmp_path / "bert-base-uncased/vocab.txt").write_text("\n".join(WORDS))
    for task in (paper_tasks.ResNet50, paper_tasks.Bert):
        monkeypatch.setattr(task, "steps", 4)
        monkeypatch.setattr(task, "global_batch", 4)


@pytest.fixture
def images(tmp_path):
    pixels = np.random.default_rng(0).integers(256, size=(18, 32, 32, 3), dtype=np.uint8)
    for i, image in enumerate(pixels):
        (folder := tmp_path / f"images/{i % 3}").mkdir(parents=True, exist_ok=True)
        Image.fromarray(image).save(folder / f"{i}.png")
    return tmp_path / "images"


@pytest.fixture
def texts(tmp_path):
    for word in ("bad", "good"):
        (folder := tmp_path / "texts" / word).mkdir(parents=True)
        for i in range(8):
            (folder / f"{i}.txt").write_text(f"{word} " * 30 * i)
    return tmp_path / "texts"


def run(output, *arguments):
    capture.main([str(output), *map(str, arguments)])


def flat(gradient):
    return torch.cat([part.flatten() for part in gradient.values()])


def first_batch(task):
    return Batch(*(tensor[:4] for tensor in task.data["train"]))


def test_folders_give_early_and_late_gradients_in_every_precision(images, texts, tmp_path):
    output = tmp_path / "output"
    run(output, "--models", "resnet50", "bert", "--images", images, "--texts", texts)
    dtypes = {"f32": torch.float32, "bf16": torch.bfloat16, "autocast": torch.float32}
    for name, classes in {"resnet50": 3, "bert": 2}.items():
        for stage in ("early", "late"):
            for precision, dtype in dtypes.items():
                file = f"{name}-{stage}-{precision}.safetensors"
                gradient = load_file(output / "full" / file)
                assert {part.dtype for part in gradient.values()} == {dtype}
                assert {len(x) for key, x in gradient.items() if "classifier" in key} == {classes}
                if precision != "autocast":  # Such a small model fits into its sample.
                    sample = flat(load_file(output / "samples" / file))
                    assert torch.equal(sample.sort().values, flat(gradient).sort().values)
        assert len(json.loads((output / f"{name}.json").read_text())["losses"]) == 4
    assert {path.stem for path in (output / "variants").iterdir()} == {
        *("resnet50-batch001", "resnet50-batch001-224px", "resnet50-batch016"),
        *("bert-batch001", "bert-batch016"),
    }
    assert "| 18 examples in 3 classes | 4 | 4 |" in paper.report(output)


def test_a_capture_is_repeated_only_if_its_data_have_changed(texts, tmp_path):
    def late_gradient():
        run(tmp_path / "output", "--models", "bert", "--texts", texts)
        path = tmp_path / "output/full/bert-late-f32.safetensors"
        return path.stat().st_mtime_ns

    first = late_gradient()
    assert late_gradient() == first
    (texts / "good/1.txt").write_text("bad")
    assert late_gradient() != first


def test_a_folder_with_too_few_examples_is_refused_before_any_training(images, texts, tmp_path):
    (texts / "good/0.txt").unlink()
    output = tmp_path / "output"
    with pytest.raises(SystemExit, match="texts has 15 examples, but the largest batch takes 16"):
        run(output, "--models", "resnet50", "bert", "--images", images, "--texts", texts)
    assert not output.exists()


def test_texts_are_cut_or_padded_to_128_tokens(texts):
    tokens, labels = paper_tasks.Bert(texts).data["train"]
    for label, word in enumerate(("bad", "good")):
        counts = (tokens[labels == label] == WORDS.index(word)).sum(1)
        assert sorted(counts.tolist()) == [0, 30, 60, 90, 120, 126, 126, 126]
    assert tokens.shape == (16, 128)


def test_an_extra_pass_leaves_the_model_and_the_random_numbers_alone(images, texts):
    for task in (paper_tasks.ResNet50(images), paper_tasks.Bert(texts)):
        model = task.model(0)
        weights, generator = copy.deepcopy(model.state_dict()), torch.get_rng_state()
        for precision in ("f32", "bf16", "autocast"):
            capture.gradient(task, model, first_batch(task), precision)
        torch.testing.assert_close(model.state_dict(), weights, atol=0, rtol=0)
        assert torch.equal(torch.get_rng_state(), generator)
        assert all(parameter.grad is None for parameter in model.parameters())


def test_a_bf16_gradient_is_computed_in_bf16_with_the_same_dropout(texts):
    task = paper_tasks.Bert(texts)
    model, batch = task.model(0), first_batch(task)
    exact, narrow = (flat(capture.gradient(task, model, batch, p)) for p in ("f32", "bf16"))
    assert not torch.equal(narrow, exact.bfloat16())
    # Each rounding errs by up to 2^-8, whereas another dropout mask changes a tenth of the units.
    assert (narrow - exact).norm() < 8 * 2**-8 * exact.norm()


def test_wide_convolutions_agree_with_pytorchs_own_in_bf16():
    torch.manual_seed(0)
    layer = nn.Conv2d(3, 4, 3).bfloat16()
    # Sums of these few small integers are exact in bf16, in any order.
    for parameter in layer.parameters():
        parameter.data.random_(-1, 2)
    x = torch.randint(-1, 2, (2, 3, 5, 5), dtype=torch.bfloat16, requires_grad=True)

    def results():
        y = layer(x)
        return y, *torch.autograd.grad(y, [x, *layer.parameters()], y.sign())

    with capture.WideConvolutions():
        found = results()
    torch.testing.assert_close(found, results(), atol=0, rtol=0)


def test_vgg16s_classifier_repeats_no_value(images):
    task = paper_tasks.Vgg16(images)
    gradient = capture.gradient(task, task.model(0), first_batch(task))
    matrices = [part for part in gradient.values() if part.ndim == 2]
    assert [matrix.shape for matrix in matrices] == [(4096, 512), (4096, 4096), (3, 4096)]
    left, right = matrices[0][:, :-1], matrices[0][:, 1:]
    assert (left == right)[left != 0].float().mean() < 0.001  # Pooling to 7 x 7 gives 48 / 49.
