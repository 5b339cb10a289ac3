"""The capture's reader of data sets that have a folder for each class."""

import numpy as np
import pytest
import torch
from PIL import Image

from bench.codec.class_folders import FolderError, read_images, read_texts


@pytest.fixture
def texts(tmp_path):
    for name in ("pos", "neg"):
        (tmp_path / name).mkdir()
        for i in range(8):
            (tmp_path / name / f"{i}.txt").write_text(f"{name} café {i}", encoding="utf-8")
    return tmp_path


def save_image(path, color, mode="RGB", size=(4, 4)):
    path.parent.mkdir(exist_ok=True)
    Image.new(mode, size, color).save(path)


def test_texts_are_labeled_by_the_order_of_their_folders_and_shuffled_reproducibly(texts):
    found, labels = read_texts(texts)
    assert sorted(found) == [f"{name} café {i}" for name in ("neg", "pos") for i in range(8)]
    assert labels.tolist() == [int(text.startswith("pos")) for text in found]
    assert set(labels[:8].tolist()) == {0, 1}
    assert read_texts(texts)[0] == found


def test_hidden_entries_and_files_beside_the_classes_are_ignored(texts):
    expected, _ = read_texts(texts)
    (texts / ".git").mkdir()
    (texts / "README").write_text("about")
    (texts / "pos/.DS_Store").write_bytes(b"\xff")
    assert read_texts(texts)[0] == expected


def test_images_of_any_size_and_mode_become_standardized_rgb(tmp_path):
    save_image(tmp_path / "a/gray.png", 100, "L", (9, 5))
    save_image(tmp_path / "b/color.bmp", (200, 0, 100))
    images, labels = read_images(tmp_path, 32)
    # Two colors lie one deviation to either side of their mean. Blue is the same in both.
    expected = torch.tensor([[-1.0, 1, 0], [1, -1, 0]])[labels, :, None, None]
    torch.testing.assert_close(images, expected.expand(2, 3, 32, 32), atol=1e-3, rtol=0)


def test_rows_and_columns_keep_their_places(tmp_path):
    pixels = np.zeros((4, 4, 3), np.uint8)
    pixels[1, 2] = 255
    for name in "ab":
        (tmp_path / name).mkdir()
        Image.fromarray(pixels).save(tmp_path / name / "dot.png")
    images, _ = read_images(tmp_path, 4)
    assert (images[0, 0] > 0).nonzero().tolist() == [[1, 2]]


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("missing", "cannot list .*missing: No such file"),
        ("pos/0.txt", "cannot list .*0.txt: Not a directory"),
        ("pos", "pos needs a folder for each of at least 2 classes, but has 0"),
    ],
)
def test_a_path_without_classes_is_refused(texts, name, message):
    with pytest.raises(FolderError, match=message):
        read_texts(texts / name)


def test_a_single_class_is_refused(texts):
    (texts / "neg").rename(texts / ".neg")
    with pytest.raises(FolderError, match="at least 2 classes, but has 1"):
        read_texts(texts)


def test_an_empty_class_is_named(texts):
    (texts / "neutral").mkdir()
    with pytest.raises(FolderError, match="neutral has no examples"):
        read_texts(texts)


def test_the_folder_above_the_splits_is_refused(tmp_path):
    for split in ("train", "test"):
        (tmp_path / split / "pos").mkdir(parents=True)
    with pytest.raises(FolderError, match=r"test/pos is a folder.* pass .*test$"):
        read_texts(tmp_path)


def test_a_text_that_is_not_utf8_is_named(texts):
    (texts / "pos/latin.txt").write_bytes("café".encode("latin-1"))
    with pytest.raises(FolderError, match=r"latin\.txt as UTF-8 text"):
        read_texts(texts)


@pytest.mark.parametrize("kept_bytes", [0, 20, 45])
def test_a_truncated_image_is_named(tmp_path, kept_bytes):
    save_image(tmp_path / "a/whole.png", "red")
    save_image(cut := tmp_path / "b/cut.png", "blue")
    cut.write_bytes(cut.read_bytes()[:kept_bytes])
    with pytest.raises(FolderError, match=r"cut\.png as an image"):
        read_images(tmp_path, 32)
