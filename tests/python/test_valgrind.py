"""A program that uses the codec must not have to suppress reports of Valgrind's."""

import os
import subprocess
from pathlib import Path

import pytest
from skips import needs_program

from testbed import ROOT

LIBRARY = Path(os.environ.get("GRADWIRE_BUILD_DIR", ROOT / "build/release"), "libgradwire.a")
SOURCE = r"""
#include <gradwire/compress.h>

#include <cstring>
#include <random>

using gradwire::DType;
using Shape = std::vector<std::uint64_t>;

// These patterns of zeros reach the zero map, and bitmaps at every depth.
bool is_zero(int pattern, std::size_t row, std::size_t column, unsigned draw) {
  const bool by_pattern[] = {false, draw % 2 > 0, draw % 10 > 0, draw % 100 > 0, row % 3 > 0,
                             column % 3 > 0};
  return by_pattern[pattern];
}

int main() {
  std::mt19937 random(1);
  std::normal_distribution<float> normal;
  for (const DType dtype : {DType::f32, DType::bf16, DType::u8}) {
    const std::size_t width = element_size(dtype);
    for (const Shape& shape : {Shape{1, 23}, {1, 100}, {37, 61}, {32, 128}, {131, 157}}) {
      for (int pattern = 0; pattern < 6; ++pattern) {
        std::vector<std::uint8_t> bytes(shape[0] * shape[1] * width);
        for (std::size_t i = 0; i < bytes.size() / width; ++i) {
          const bool is_kept = !is_zero(pattern, i / shape[1], i % shape[1], random());
          const float value = normal(random) * is_kept;
          std::memcpy(&bytes[i * width], reinterpret_cast<const char*>(&value + 1) - width, width);
        }
        const auto frame = gradwire::compress({dtype, shape, bytes}, {.level = 0});
        if (gradwire::decompress(frame).data != bytes) return 1;
      }
    }
  }
}
"""


@pytest.mark.slow
def test_level_0_reads_no_uninitialized_memory(tmp_path):
    needs_program("valgrind")
    if not LIBRARY.exists():
        pytest.skip("no build to link: run `make build`")
    program = tmp_path / "program"
    command = ["c++", "-std=c++20", "-Og", f"-I{ROOT}/include", "-xc++", "-", "-xnone", LIBRARY]
    subprocess.run(
        [*command, "-lzstd", "-pthread", "-o", program], input=SOURCE, text=True, check=True
    )
    subprocess.run(["valgrind", "--quiet", "--error-exitcode=9", program], check=True)
