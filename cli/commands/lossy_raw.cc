#include "commands/lossy_raw.h"

#include <fmt/format.h>

#include "commands/exact_causes.h"
#include "formats/signatures.h"
#include "gradwire/compress.h"
#include "gradwire/lossy.h"
#include "io/errors.h"

namespace gradwire::cli {
namespace {

std::optional<RecognizedFile> recognize_source(const Source& source) {
  if (source.kind != SourceKind::raw) return std::nullopt;
  const SourceTensor& array = source.tensors.front();
  return has_lossy_methods(array.dtype) ? recognize_file(array.data, array.dtype) : std::nullopt;
}

bool survives_method(const SourceTensor& array, const std::string& method) {
  Bytes scratch;
  DecompressOptions options;
  options.max_output = array.bytes();
  try {
    const Bytes frame = compress_lossy(array.view(scratch), method, array.name);
    return as_text(decompress(frame, options).data) == as_text(array.data);
  } catch (const Error&) {
    return false;  // A header often reads as NaN, and the advice for that would mislead.
  }
}

std::string_view lossy_remedy(const RecognizedFile& file) {
  return file.is_parsed ? "leave out --dtype and --shape"
                        : "compress it losslessly, or save its values as .npy or .safetensors";
}

}  // namespace

void refuse_false_array(const Source& source) {
  if (const auto file = recognize_source(source)) {
    fail(ErrorKind::invalid_argument,
         fmt::format("is {}, which lossy compression with --dtype would destroy; {}",
                     file->description, lossy_remedy(*file)));
  }
}

void refuse_false_array(const Source& source, const std::string& method) {
  if (recognize_source(source) && !survives_method(source.tensors.front(), method))
    refuse_false_array(source);
}

std::string raw_array_note(const Source& source) {
  if (source.kind != SourceKind::raw) return "";
  if (const auto file = recognize_source(source))
    return fmt::format("this is {}, not a raw array; {}", file->description, lossy_remedy(*file));
  return fmt::format("all bytes are taken as {} values, including any header",
                     dtype_name(source.tensors.front().dtype));
}

}  // namespace gradwire::cli
