// The layout of an archive of files: an accepted one is canonical and stays within its folder.
#include <algorithm>
#include <filesystem>

#include "files/formats/layout.h"
#include "fuzz_input.h"

// NOLINTNEXTLINE(readability-identifier-naming): libFuzzer's entry point
extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using gradwire::fuzz::expect;
  gradwire::TensorInfo entry;
  entry.dtype = gradwire::DType::u8;
  entry.shape = {2, 5, 10};
  entry.original_bytes = 100;
  const gradwire::ByteSpan bytes(data, size);
  try {
    const auto layout = gradwire::files::read_layout(bytes, std::vector(3, entry), 2);
    expect(std::ranges::equal(write_layout(layout), bytes), "it is written as it was read");
    for (const auto& file : layout.files) {
      const std::filesystem::path root = "/output/";
      expect((root / file.path).lexically_normal().native().starts_with(root.native()),
             "the path is below the root");
      for (const auto& segment : file.segments)
        expect(segment.bytes <= layout.entries.at(segment.entry).bytes, "the segment fits");
    }
  } catch (const gradwire::Error& error) {
    expect(error.kind() == gradwire::ErrorKind::corrupt, error.what());
  }
  return 0;
}
