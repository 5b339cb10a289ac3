// The tool's parsers of input files (safetensors, npy, zip, pickle, torch.save): any input is
// split into parts that rebuild it exactly.
#include <algorithm>

#include "formats/torch.h"
#include "fuzz_input.h"
#include "io/errors.h"

namespace {

void check_rebuilds(const gradwire::cli::Source& source, gradwire::ByteSpan file) {
  using gradwire::Bytes;
  Bytes rebuilt;
  std::vector<Bytes> entries;
  for (std::size_t i = 0; i < source.entries(); ++i) {
    const auto& entry = source.entry(i);
    gradwire::fuzz::expect(
        gradwire::cli::checked_product(entry.shape, element_size(entry.dtype)) == entry.bytes(),
        "the shape matches the data");
    Bytes& data = entries.emplace_back(entry.bytes());
    entry.copy_to(data);
    gradwire::cli::to_file_bytes(entry.layout(), entry.dtype, entry.shape, data);
  }
  std::vector<gradwire::ByteSpan> unread(entries.begin(), entries.end());
  for (const auto& layout : source.files) {
    for (const auto& [entry, bytes, offset] : layout.segments) {
      rebuilt.insert(rebuilt.end(), unread.at(entry).data(), unread.at(entry).data() + bytes);
      unread[entry] = unread[entry].subspan(bytes);
    }
  }
  gradwire::fuzz::expect(std::ranges::equal(rebuilt, file), "the parts rebuild the file");
}

}  // namespace

// NOLINTNEXTLINE(readability-identifier-naming): libFuzzer's entry point
extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  namespace cli = gradwire::cli;
  const gradwire::ByteSpan file(data, size);
  const cli::InputFile input{.path = "file", .below = "file", .is_named = false};
  const cli::RawLayout raw;
  check_rebuilds(cli::read_source(input, file, raw, cli::Inflate::if_useful), file);
  check_rebuilds(
      cli::read_source(input, file, raw, cli::Inflate::never, cli::Parser::legacy_without_zip64),
      file);
  cli::OutputFile discarded({.path = "-", .overwrite = true}, cli::terminal());
  discarded.write(file);
  try {  // as a bare pickle too, whose length a mutation may change without breaking a zip file
    const cli::ZipMember all{.name = {}, .data = file, .coding = cli::ZipMember::Coding::stored};
    const cli::ZipMembers members = {{"data.pkl", all}, {"data/0", all}, {"data/1", all}};
    check_rebuilds(cli::interleaved(file, cli::torch_contents(members, "", cli::Parser::current)),
                   file);
  } catch (const gradwire::Error& error) {
    gradwire::fuzz::expect(error.kind() == gradwire::ErrorKind::corrupt, error.what());
  }
  try {
    cli::update_zip_checksums(discarded);
  } catch (const gradwire::Error& error) {
    gradwire::fuzz::expect(error.kind() == gradwire::ErrorKind::corrupt, error.what());
  }
  return 0;
}
